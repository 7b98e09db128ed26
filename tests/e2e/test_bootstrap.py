"""First starts and lost disks on real nodes: a shard forms by itself, and never again without a warning."""

import json
import shutil
import subprocess
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path

import pytest
import redis

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import identify, kill_families
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.control.operations.plan_hosts import plan_hosts, write_out
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.accept_loss import accept_loss
from azimuth.cluster.system.config import load, save
from tests.support.modules import SEARCH, needs_modules
from tests.support.programs import AZIMUTH, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e

NODES = ("0001-001", "0001-002", "0001-003")


class Supervisor:
    """A supervisor that runs the nodes of a `node plan` cluster with `new_until` in the future."""

    def __init__(self, root: Path) -> None:
        self.root, self.directory = root, root / "demo"
        hosts = {az: ["127.0.0.1"] for az in DEFAULT_AZS}
        config = plan_hosts(hosts, port=free_base_port(1, 2, DEFAULT_AZS), tls=False, plain=True)
        write_out(replace(config, new_until="2999-01-01T00:00:00Z"), self.directory)
        self.etc = self.directory / "hosts" / "127.0.0.1"
        self.launcher = Launcher(self.directory)
        self._processes: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, *nodes: str) -> None:
        for node in nodes:
            argv = [
                "--config",
                self.etc / "cluster.toml",
                "--node",
                node,
                "--data",
                self.root / node,
            ]
            with open(self.root / f"{node}.log", "ab") as log:
                self._processes[node] = subprocess.Popen([*AZIMUTH, "node", "run", *argv], stderr=log)

    def kill(self, *nodes: str) -> None:
        for node in nodes or list(self._processes):
            process = self._processes.pop(node)
            kill_families([ref for ref in [identify(process.pid)] if ref is not None])
            process.wait()

    def lose_disks(self, *nodes: str) -> None:
        self.kill(*nodes)
        for node in nodes:
            shutil.rmtree(self.root / node)

    def wait_for(self, words: str) -> str:
        """Wait until the first line of `status` contains `words`, and return that line."""
        lines = []

        def says_so() -> bool:
            with self.launcher.admin() as admin:
                lines.append("{verdict}: {reason}".format(**collect(self.launcher, admin)))
            return words in lines[-1]

        wait_until(says_so, f"status says {words!r}")
        return lines[-1]

    def call(self, node: str, *command: str) -> object:
        port = self.launcher.node(node).port
        with redis.Redis(port=port, socket_timeout=DEADLINE_S, decode_responses=True) as client:
            return client.execute_command(*command)


@pytest.fixture
def supervisor(short_path: Path) -> Iterator[Supervisor]:
    supervisor = Supervisor(short_path)
    yield supervisor
    supervisor.kill()


def test_new_flag_and_new_until_do_not_let_empty_nodes_vote(supervisor: Supervisor) -> None:
    first, second, third = NODES
    supervisor.start(first, second)
    assert supervisor.wait_for(f"waits for {third}").startswith("down")
    supervisor.start(third)
    supervisor.wait_for("ok:")
    assert supervisor.call(first, "SET", "paid", "yes")

    supervisor.kill(third)
    supervisor.lose_disks(first, second)
    shutil.rmtree(supervisor.etc / "markers")  # as if cluster.toml were on a read-only volume
    supervisor.start(first, second)
    assert supervisor.wait_for(f"waits for {third}").startswith("down")
    refused = run_azimuth(supervisor.directory, "shard", "accept-loss", "0001")
    assert refused.returncode == 1 and f"{third} must answer first" in refused.stderr
    supervisor.start(third)
    assert supervisor.wait_for("majority").startswith("down")
    refused = run_azimuth(supervisor.directory, "shard", "accept-loss", "0001")
    assert refused.returncode == 1 and f"still a log or snapshot on {third}" in refused.stderr


def test_status_detects_a_shard_that_formed_again_where_no_node_could_know(supervisor: Supervisor) -> None:
    supervisor.start(*NODES)
    supervisor.wait_for("ok:")
    wait_until(lambda: all((supervisor.root / node / "formed").exists() for node in NODES), "markers exist")
    supervisor.wait_for("ok:")
    supervisor.lose_disks(*NODES)
    shutil.rmtree(supervisor.etc / "markers")
    supervisor.start(*NODES)
    assert not supervisor.wait_for("lost all its disks and has started again empty").startswith("ok")
    copy = shutil.copytree(supervisor.directory, supervisor.root / "copy")
    done = run_azimuth(copy, "shard", "accept-loss", "0001", "--json")
    accepted = json.loads(done.stdout)
    assert (accepted["shard"], accepted["formed"]) == ("0001", False)
    assert "clients now connect without a login" in " ".join(accepted["lost"])
    supervisor.wait_for("ok:")


@pytest.mark.nightly
def test_shard_without_a_log_forms_only_once_it_can_read_its_archive(supervisor: Supervisor) -> None:
    path, store = supervisor.etc / "cluster.toml", supervisor.root / "store"
    config = load(path)
    save(replace(config, snapshots=replace(config.snapshots, archive_days=1, store=str(store))), path)
    store.symlink_to(store)  # every access fails
    supervisor.start(*NODES)
    assert supervisor.wait_for("repair the store").startswith("down")
    store.unlink()
    supervisor.wait_for("ok:")

    wait_until(lambda: all((supervisor.root / node / "formed").exists() for node in NODES), "markers exist")
    supervisor.wait_for("ok:")
    supervisor.lose_disks(*NODES)
    shutil.rmtree(supervisor.etc / "markers")
    shutil.rmtree(store, ignore_errors=True)
    store.symlink_to(store)
    supervisor.start(*NODES)
    supervisor.wait_for("repair the store")
    copy = shutil.copytree(supervisor.directory, supervisor.root / "copy")
    assert accept_loss(Launcher(copy), "0001", print).formed
    store.unlink()
    supervisor.wait_for("ok:")


def test_shard_that_lost_all_disks_waits_for_the_operator(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    """The evidence is first in the cluster's directory, and then only in the memory of the other shard."""
    cluster = make_cluster(shards=2)
    launcher = cluster.launcher
    nodes = [node.id for node in launcher.topology.shard("0002").nodes]
    for evidence in ("directory", "other shard"):
        with cluster.client() as client:
            cluster.try_until_acked(client, "SET", "a", "lost")  # slot 15495
        wait_until(lambda: len(list(launcher.directory.glob("markers/*.0002.formed"))) == 1, "it is marked")
        launcher.kill(launcher.node_ids() if evidence == "directory" else nodes)
        for node in nodes:
            shutil.rmtree(launcher.node_directory(node))
        if evidence == "other shard":
            shutil.rmtree(launcher.directory / "markers")
        done = run_azimuth(launcher.directory, "up")
        assert done.returncode == 1 and "shard 0002 lost all its disks" in done.stderr, evidence
        assert cluster.overview()["verdict"] == "down"
        done = run_azimuth(launcher.directory, "shard", "accept-loss", "0002")
        assert done.stdout == "shard 0002 serves again, empty\n", done.stderr
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "all shards serve")
        with cluster.client() as client:
            assert cluster.try_until_acked(client, "GET", "a") is None


def test_suspended_command_does_not_accept_a_later_loss(supervisor: Supervisor, monkeypatch) -> None:
    """The only evidence that the shard has served is in cluster.toml, as with Helm."""
    path = supervisor.etc / "cluster.toml"
    save(replace(load(path), formed_shards="0001"), path)
    send = AdminClient.accept_loss

    def start_without_disks() -> None:
        supervisor.start(*NODES)
        supervisor.wait_for("lost all its disks: restore")

    def send_after_another_loss(*arguments):
        monkeypatch.setattr(AdminClient, "accept_loss", send)
        supervisor.lose_disks(*NODES)
        start_without_disks()
        return send(*arguments)

    start_without_disks()
    monkeypatch.setattr(AdminClient, "accept_loss", send_after_another_loss)
    with pytest.raises(ConfigError, match="0001-001 has restarted"):
        accept_loss(supervisor.launcher, "0001", print)
    supervisor.wait_for("lost all its disks: restore")


@pytest.mark.nightly
@needs_modules
def test_lost_shard_takes_members_functions_and_indexes_from_the_other(make_cluster) -> None:
    cluster = make_cluster(shards=2, replicas=1, modules=(SEARCH,))
    directory = cluster.launcher.directory

    def run(*words: str) -> None:
        done = run_azimuth(directory, *words)
        assert done.returncode == 0, done.stderr

    def history_ids() -> set[int]:
        launcher = Launcher(directory)
        with launcher.admin() as admin:
            return {it.history_id for it in admin.statuses(launcher.node_ids()).values()} - {0}

    with cluster.node_client(cluster.primary()) as client:
        client.function_load("#!lua name=shop\nredis.register_function('price', function() return 7 end)")
        client.execute_command("FT.CREATE", "items", "SCHEMA", "name", "TEXT")
    run("node", "replace", "0001-003")
    for shard in ("0001", "0002"):
        launcher, before = Launcher(directory), history_ids()
        nodes = [node.id for node in launcher.topology.shard(shard).nodes]
        launcher.kill(nodes)
        for node in nodes:
            shutil.rmtree(launcher.node_directory(node))
        assert "lost all its disks" in run_azimuth(directory, "up").stderr
        run("shard", "accept-loss", shard)
        assert len(history_ids() - before) == 1
        with cluster.node_client(cluster.primary(shard)) as client:
            assert client.fcall("price", 0) == 7 and list(client.execute_command("FT._LIST")) == ["items"]
    run("node", "replace", "0001-004")
    before = history_ids()
    run("snapshot", "create", "compacts")
    run("down")
    run("up")
    run("status", "--wait")
    assert history_ids() == before
    manifests = [json.loads(it.read_text()) for it in directory.glob("nodes/*/snapshots/snapshot-*.json")]
    assert manifests and all(it["history"] for it in manifests)


@pytest.mark.nightly
def test_two_lost_shards_are_accepted_one_after_the_other(make_cluster) -> None:
    cluster = make_cluster(shards=2, replicas=1)
    launcher = cluster.launcher
    wait_until(lambda: len(list(launcher.directory.glob("markers/*.formed"))) == 2, "they are marked")
    launcher.kill(launcher.node_ids())
    for node in launcher.node_ids():
        shutil.rmtree(launcher.node_directory(node))
    assert "lost all its disks" in run_azimuth(launcher.directory, "up").stderr
    first, second = (accept_loss(launcher, shard, print) for shard in ("0001", "0002"))
    assert "accept-loss 0002" in first.warnings[0] and not second.warnings
    assert "without a login" in " ".join(second.lost)
    wait_until(lambda: cluster.overview()["verdict"] == "ok", "all shards serve")


def test_logs_of_two_first_starts_are_never_mixed(supervisor: Supervisor) -> None:
    """The shard forms again while its volumes are not mounted, and they return one node at a time."""

    def start_all_and_write(value: str) -> None:
        supervisor.start(*NODES)
        files = [supervisor.root / node / "founders.json" for node in NODES]
        wait_until(
            lambda: all(f.exists() and len(json.loads(f.read_text())) == 2 for f in files), "ids are known"
        )
        assert supervisor.call(NODES[0], "SET", "key", value)

    def mount(node: str) -> None:
        supervisor.lose_disks(node)
        (supervisor.root / f"{node}.volume").rename(supervisor.root / node)
        supervisor.start(node)

    start_all_and_write("original")
    supervisor.wait_for("ok:")
    supervisor.kill()
    for node in NODES:
        (supervisor.root / node).rename(supervisor.root / f"{node}.volume")
    shutil.rmtree(supervisor.etc / "markers")
    start_all_and_write("replaced")
    supervisor.wait_for("has started again empty")

    mount(NODES[2])
    supervisor.wait_for("are from different first starts")
    assert supervisor.call(NODES[0], "GET", "key") == "replaced"
    mount(NODES[1])
    mount(NODES[0])
    supervisor.wait_for("ok:")
    assert supervisor.call(NODES[2], "GET", "key") == "original"


def test_status_names_a_follower_that_runs_on_an_old_copy_of_its_disk(supervisor: Supervisor) -> None:
    supervisor.start(*NODES)
    supervisor.wait_for("ok:")
    running = RunningCluster(supervisor.launcher)
    primary = running.primary()
    follower = next(node for node in NODES if node != primary)
    data, copy = supervisor.root / follower, supervisor.root / "copy"
    supervisor.kill(follower)
    shutil.copytree(data / "wal", copy)
    supervisor.start(follower)
    supervisor.call(primary, "SET", "key", "value")
    running.wait_caught_up()
    running.admin.close()
    supervisor.kill(follower)
    shutil.rmtree(data / "wal")
    copy.rename(data / "wal")
    supervisor.start(follower)
    supervisor.wait_for(f"{follower} runs on an outdated copy of its disk")
