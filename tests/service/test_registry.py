"""The service's persistent state, and its recovery after a crash. No nodes run in these tests."""

import os
import threading
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import psutil
import pytest
from click.testing import CliRunner

from azimuth.cli.security.iam import key_group
from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.local.launcher import NODE_COMMAND
from azimuth.cluster.control.local.up import UpOptions, down
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.operations import SNAPSHOTS, WORK, Task, Work
from azimuth.cluster.service.records import ClusterRecord, Records
from azimuth.cluster.service.registry import running_clusters
from azimuth.cluster.service.service import NameTaken, Service
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.process


def test_interrupted_jobs_resume_at_startup(root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    records = Records(root / "service.db")
    records.put_cluster(ClusterRecord("shop", root / "clusters" / "shop", 0, "updating"))
    for work in ("start", "stop"):
        records.add_job("shop", work, {"step": work})
    records.set_job(1, "running", "half-way")
    records.close()
    done: list[str] = []
    for work in ("start", "stop"):
        monkeypatch.setitem(WORK, work, Work(work, lambda task: done.append(task.arguments["step"])))
    service = Service(root)
    wait_until(lambda: service.cluster("shop").record.status == "available", "all is done")
    assert done == ["start", "stop"]
    assert [job.state for job in service.records.jobs("shop")] == ["done", "done"]
    service.close()


def test_failed_job_records_its_error_and_the_next_job_runs(
    root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(task: Task) -> None:
        raise ConfigError("the moon is full")

    monkeypatch.setitem(WORK, "start", Work("Start", fail))
    monkeypatch.setitem(WORK, "stop", Work("Stop", lambda task: None))
    service = Service(root)
    service.records.put_cluster(ClusterRecord("shop", root / "clusters" / "shop", 0, "available"))
    first, second = service.begin("shop", "start"), service.begin("shop", "stop")
    told = service.jobs.wait(first, DEADLINE_S)
    assert told is not None and (told.state, told.said) == ("failed", "the moon is full")
    assert (over := service.jobs.wait(second, DEADLINE_S)) is not None and over.state == "done"
    assert "Start failed: the moon is full" in [event.message for event in service.records.events()]
    service.close()


def test_only_one_concurrent_create_gets_a_name(idle_service: Service) -> None:
    got: list[str] = []

    def create() -> None:
        try:
            idle_service.create("shop", UpOptions())
            got.append("made")
        except NameTaken:
            got.append("taken")

    threads = [threading.Thread(target=create) for _ in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert sorted(got) == ["made", *["taken"] * 7]
    assert len(idle_service.records.jobs("shop")) == 1


def test_second_service_on_the_same_directory_is_refused(idle_service: Service) -> None:
    with pytest.raises(ConfigError, match="another `azimuth serve`"):
        Service(idle_service.root)


def test_adopted_clusters_are_named_after_their_directory(
    idle_service: Service, lay: Callable[..., Path], root: Path
) -> None:
    """Each is adopted once, under a name that is valid in the API."""
    elsewhere = root / "My Shop ☂" / ".azimuth"
    for directory, port in ((elsewhere, 20_000), (root / "my-shop", 21_000), (root / ("x" * 60), 22_000)):
        lay(directory, port=port)
        assert idle_service.adopt(directory).name == idle_service.adopt(directory).name
    assert [cluster.name for cluster in idle_service.clusters()] == ["my-shop", "my-shop-2", "x" * 40]
    with pytest.raises(ConfigError, match="no cluster in"):
        idle_service.adopt(root / "nothing")


def test_missing_record_is_recreated_from_the_directory(root: Path, lay: Callable[..., Path]) -> None:
    lay(root / "clusters" / "shop")
    (root / "clusters" / "odd").mkdir()
    (root / "clusters" / "odd" / "cluster.toml").write_text("nonsense")
    service = Service(root)
    (root / "clusters" / "odd" / "cluster.toml").unlink()
    assert [(cluster.name, cluster.status) for cluster in service.clusters()] == [("shop", "stopped")]
    service.close()


def test_new_ports_do_not_overlap_a_stopped_cluster(
    idle_service: Service, lay: Callable[..., Path], root: Path
) -> None:
    taken = {node.port for node in idle_service.adopt(lay(root / "shop")).launcher().topology.nodes}
    firsts = [idle_service.free_port(UpOptions(shards=2, replicas=1, name=str(n))) for n in range(20)]
    rows = [set(range(first, first + 6)) for first in firsts]
    assert not any(row & taken for row in rows)
    assert sum(map(len, rows)) == len(set().union(*rows))


def test_records_of_a_newer_version_are_left_alone(root: Path) -> None:
    records = Records(root / "service.db")
    records._read("PRAGMA user_version = 99")
    records.close()
    with pytest.raises(AzimuthError, match="newer version"):
        Records(root / "service.db")


def test_a_cluster_that_was_wiped_is_gone_and_its_name_is_free(
    idle_service: Service, lay: Callable[..., Path], root: Path
) -> None:
    cluster = idle_service.adopt(lay(root / "shop"))
    down(cluster.launcher(), wipe=True)
    assert idle_service.clusters() == []
    assert idle_service.create("shop", UpOptions()).status == "creating"


def test_running_clusters_are_found_by_their_nodes(
    lay: Callable[..., Path], root: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Process:
        def __init__(self, *words: str, user: int = os.getuid()) -> None:
            self.cmdline = lambda: list(words)
            self.uids = lambda: SimpleNamespace(real=user)

    directory = lay(root / "shop")
    (directory / "state.json").write_text("{}")
    node = (*NODE_COMMAND, "--config", str(directory / "cluster.toml"), "--node", "0001-001")
    elsewhere = (*NODE_COMMAND, "--config", str(root / "cluster.toml"), "--node", "0001-001")
    there = [Process(*node), Process(*node), Process(*elsewhere), Process("sh"), Process(*NODE_COMMAND)]
    monkeypatch.setattr(psutil, "process_iter", lambda: there)
    assert running_clusters() == [directory]
    monkeypatch.setattr(psutil, "process_iter", lambda: [Process(*node, user=-1)])
    assert running_clusters() == []


def test_access_key_changes_propagate_to_clusters(
    idle_service: Service, lay: Callable[..., Path], root: Path
) -> None:
    def keys(*words: str) -> None:
        assert CliRunner().invoke(key_group, [*words, "--dir", str(root)]).exit_code == 0

    shop, other = (idle_service.adopt(lay(root / name)) for name in ("shop", "other"))
    idle_service.records.set_details("shop", ACLName="team")
    keys("create")
    keys("create")
    gone, kept = iam_keys.load(root)
    keys("delete", gone)
    assert [list(iam_keys.load(each.directory)) for each in (shop, other)] == [[kept], []]
    down(shop.launcher(), wipe=True)
    assert not shop.directory.exists()  # else `azimuth up` would refuse it


def test_create_failed_status_survives_later_jobs(root: Path) -> None:
    with closing(Service(root)) as service:
        service.create("shop", UpOptions(), snapshot="nobody")
        service.jobs.wait(service.begin("shop", "parameters", {"parameters": {}}), DEADLINE_S)
        (shop,) = service.clusters()
        assert shop.status == "create-failed" and "nobody" in shop.record.trouble


def test_a_copy_that_fails_leaves_an_event(root: Path) -> None:
    with closing(Service(root)) as service:
        service.jobs.wait(service.begin(SNAPSHOTS, "copy", {"source": "a", "snapshot": "b"}), DEADLINE_S)
        assert service.records.events()[-1].message.startswith("Copy of a snapshot failed")


def test_token_persists_and_is_never_empty(root: Path) -> None:
    (root / "token").touch()
    with closing(Service(root)) as first:
        assert first.token
    with closing(Service(root)) as second:
        assert second.token == first.token
