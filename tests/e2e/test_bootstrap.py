"""First starts and lost disks on real nodes: a shard forms once, on request."""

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
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port, plan, up
from azimuth.cluster.control.operations.plan_hosts import plan_hosts, write_out
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.accept_loss import accept_loss
from azimuth.cluster.operations.bootstrap import FirstStart
from azimuth.cluster.system.config import load, save
from tests.support.modules import SEARCH, needs_modules
from tests.support.programs import AZIMUTH, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until, written_text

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

    def form(self, directory: Path | None = None) -> None:
        done = run_azimuth(directory or self.directory, "init", "--json")
        assert done.returncode == 0 and json.loads(done.stdout) == {"formed": ["0001"]}, done.stderr
        self.wait_for("ok:")

    def kill(self, *nodes: str) -> None:
        for node in nodes or list(self._processes):
            process = self._processes.pop(node)
            kill_families([ref for ref in [identify(process.pid)] if ref is not None])
            process.wait()

    def lose_disks(self, *nodes: str) -> None:
        self.kill(*nodes)
        for node in nodes:
            shutil.rmtree(self.root / node)

    def unmount(self) -> None:
        self.kill()
        for node in NODES:
            (self.root / node).rename(self.root / f"{node}.volume")

    def mount(self, *nodes: str) -> None:
        self.lose_disks(*nodes)
        for node in nodes:
            (self.root / f"{node}.volume").rename(self.root / node)
        self.start(*nodes)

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
    supervisor.form()
    assert supervisor.call(first, "SET", "paid", "yes")

    supervisor.kill(third)
    supervisor.lose_disks(first, second)
    supervisor.start(first, second)
    assert supervisor.wait_for(f"waits for {third}").startswith("down")
    refused = run_azimuth(supervisor.directory, "shard", "accept-loss", "0001")
    assert refused.returncode == 1 and f"{third} must answer first" in refused.stderr
    supervisor.start(third)
    assert supervisor.wait_for("majority").startswith("down")
    refused = run_azimuth(supervisor.directory, "shard", "accept-loss", "0001")
    assert refused.returncode == 1 and f"still a log or snapshot on {third}" in refused.stderr


def test_shard_forms_once_on_request_and_waits_for_volumes_that_are_not_mounted(
    supervisor: Supervisor,
) -> None:
    supervisor.start(*NODES)
    assert supervisor.wait_for("waits for its first start: run `azimuth init`").startswith("down")
    wait_until(lambda: "azimuth init" in written_text(supervisor.root / f"{NODES[0]}.log"), "the log says so")
    supervisor.form()
    assert supervisor.call(NODES[0], "SET", "balance", "100")
    assert "nothing changed" in run_azimuth(supervisor.directory, "init").stdout

    supervisor.unmount()
    supervisor.start(*NODES)
    supervisor.wait_for("shard 0001 lost all its disks: check that its volumes are mounted")
    refused = run_azimuth(supervisor.directory, "init")
    assert refused.returncode == 1 and "lost all its disks" in refused.stderr
    with pytest.raises(redis.RedisError):
        supervisor.call(NODES[0], "GET", "balance")

    supervisor.mount(*NODES)
    supervisor.wait_for("ok:")
    assert supervisor.call(NODES[0], "GET", "balance") == "100"


@pytest.mark.parametrize("may_start", [False, True], ids=["before it is used up", "after it is used up"])
def test_up_completes_a_first_start_that_was_interrupted(short_path, monkeypatch, may_start) -> None:
    launcher, send = Launcher(short_path / "new"), AdminClient.first_start

    def interrupt(admin, node, incarnation, **step):
        if step["may_start"] == may_start:
            raise InterruptedError
        send(admin, node, incarnation, **step)

    launcher.create(plan(UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS))))
    try:
        with monkeypatch.context() as patch, pytest.raises(InterruptedError):
            patch.setattr(AdminClient, "first_start", interrupt)
            up(launcher, UpOptions())
        assert (launcher.first_start("0001") is FirstStart.USED) == may_start and not launcher.running()
        assert up(launcher, UpOptions()).started == list(NODES)
    finally:
        launcher.kill(launcher.node_ids())


def test_shard_that_lost_all_disks_waits_for_the_operator(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    """The second time, the directory has lost its markers too."""
    cluster = make_cluster(shards=2)
    launcher = cluster.launcher
    nodes = [node.id for node in launcher.topology.shard("0002").nodes]
    for has_markers in (True, False):
        with cluster.client() as client:
            cluster.try_until_acked(client, "SET", "a", "lost")  # slot 15495
        launcher.kill(launcher.node_ids())
        for node in nodes:
            shutil.rmtree(launcher.node_directory(node))
        if not has_markers:
            shutil.rmtree(launcher.directory / "markers")
        done = run_azimuth(launcher.directory, "up")
        assert done.returncode == 1 and "lost all its disks" in done.stderr, has_markers
        assert cluster.overview()["verdict"] == "down"
        done = run_azimuth(launcher.directory, "shard", "accept-loss", "0002")
        assert done.stdout == "shard 0002 serves again, empty\n", done.stderr
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "all shards serve")
        with cluster.client() as client:
            assert cluster.try_until_acked(client, "GET", "a") is None


def test_suspended_command_does_not_accept_a_later_loss(supervisor: Supervisor, monkeypatch) -> None:
    path = supervisor.launcher.config_path
    save(replace(load(path), formed_shards="0001"), path)
    send = AdminClient.accept_loss

    def start_without_disks() -> None:
        supervisor.start(*NODES)
        supervisor.wait_for("lost all its disks")

    def send_after_another_loss(*arguments):
        monkeypatch.setattr(AdminClient, "accept_loss", send)
        supervisor.lose_disks(*NODES)
        start_without_disks()
        return send(*arguments)

    start_without_disks()
    monkeypatch.setattr(AdminClient, "accept_loss", send_after_another_loss)
    with pytest.raises(ConfigError, match="0001-001 has restarted"):
        accept_loss(supervisor.launcher, "0001", print)
    supervisor.wait_for("lost all its disks")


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
    launcher.kill(launcher.node_ids())
    for node in launcher.node_ids():
        shutil.rmtree(launcher.node_directory(node))
    assert "lost all its disks" in run_azimuth(launcher.directory, "up").stderr
    first, second = (accept_loss(launcher, shard, print) for shard in ("0001", "0002"))
    assert "accept-loss 0002" in first.warnings[0] and not second.warnings
    assert "without a login" in " ".join(second.lost)
    wait_until(lambda: cluster.overview()["verdict"] == "ok", "all shards serve")


def test_logs_of_two_first_starts_are_never_mixed(supervisor: Supervisor) -> None:
    """A host's copy of the directory has no record of the first start, so `init` forms the shard again there
    while the volumes are not mounted. They return one node at a time."""

    def start_all_and_write(value: str, directory: Path) -> None:
        supervisor.start(*NODES)
        supervisor.form(directory)
        files = [supervisor.root / node / "founders.json" for node in NODES]
        wait_until(
            lambda: all(f.exists() and len(json.loads(f.read_text())) == 2 for f in files), "ids are known"
        )
        assert supervisor.call(NODES[0], "SET", "key", value)

    start_all_and_write("original", supervisor.directory)
    supervisor.unmount()
    start_all_and_write("replaced", supervisor.etc)

    supervisor.mount(NODES[2])
    supervisor.wait_for("are from different first starts")
    assert supervisor.call(NODES[0], "GET", "key") == "replaced"
    supervisor.mount(NODES[1])
    supervisor.mount(NODES[0])
    supervisor.wait_for("ok:")
    assert supervisor.call(NODES[2], "GET", "key") == "original"


def test_follower_on_an_old_copy_of_its_disk_recovers_by_itself(supervisor: Supervisor) -> None:
    supervisor.start(*NODES)
    supervisor.form()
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
    events = supervisor.root / f"{follower}.log"
    wait_until(lambda: "log_complete" in events.read_text(), "the follower has recovered")
    assert "old_disk" in events.read_text()
    supervisor.wait_for("ok:")
