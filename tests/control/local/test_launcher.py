"""`up` and `down` and the ways in which they fail, with real processes that run a fake node."""

import errno
import importlib
import json
import os
import re
import socket
import subprocess
import sys
import threading
from contextlib import ExitStack
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.access.operations import read_access
from azimuth.cluster.backups.commands.restore.run import new_cluster
from azimuth.cluster.control import certificates
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher, tail
from azimuth.cluster.control.local.port_range import ports_apart
from azimuth.cluster.control.local.ports import once_released, port_is_free
from azimuth.cluster.control.local.processes import family, is_alive
from azimuth.cluster.control.local.status import collect
from azimuth.cluster.control.local.up import (
    UpOptions,
    check_agrees,
    down,
    free_base_port,
    plan,
    up,
)
from azimuth.cluster.errors import ConfigError, EngineError, LaunchError
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount
from azimuth.cluster.operations.shards import _check_databases, add_shard, remove_shard
from azimuth.cluster.shard.routing.members import newcomer_like
from azimuth.cluster.system.config import ClusterConfig, bus_port
from azimuth.cluster.system.socket_directory import make_socket_directory
from azimuth.cluster.types import Az, NodeId
from tests.support.launcher_fixtures import AZS, FAKE_NODE, MakeLauncher
from tests.support.topologies import make_topology

pytestmark = pytest.mark.process


def test_up_makes_a_cluster_and_a_second_up_changes_nothing(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    first = up(launcher, options)
    assert first.created
    assert first.started == ["0001-001", "0001-002", "0001-003"]
    before = launcher.state()
    second = up(make_launcher(), UpOptions())
    assert not second.created
    assert second.started == []
    assert launcher.state() == before
    assert os.stat(launcher.directory).st_mode & 0o077 == 0


def test_down_ends_everything_and_up_brings_it_back_on_the_same_data(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    members = [member for ref in launcher.running().values() for member in family(ref)]
    assert len(members) == 6
    assert len(down(launcher)) == 3
    assert [ref for ref in members if is_alive(ref)] == []
    assert launcher.running() == {}
    assert down(launcher) == []
    again = up(make_launcher(), UpOptions())
    assert (again.created, len(again.started)) == (False, 3)
    assert (launcher.node_directory(NodeId("0001-001")) / "data").exists()


def test_wipe_removes_the_cluster_but_nothing_foreign(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    (launcher.directory / "mine.txt").write_text("keep")
    down(launcher, wipe=True)
    assert [path.name for path in launcher.directory.iterdir()] == ["mine.txt"]


def test_interrupted_restore_is_marked_incomplete(make_launcher: MakeLauncher, options: UpOptions) -> None:
    seen: list[str] = []  # sampled right after a node starts, and later

    def look(what: str, done: int, total: int) -> None:
        seen.append(make_launcher().half_restored)

    with new_cluster(make_launcher(), options, look):
        assert seen and all(seen)
        with pytest.raises(ConfigError, match="not all data are there"):
            up(make_launcher(), UpOptions())
        left = {path.name for path in make_launcher().directory.iterdir()}  # what a SIGKILL here would leave
    launcher = make_launcher()
    assert left - {path.name for path in launcher.directory.iterdir()} == {"restoring"}
    assert up(launcher, UpOptions()).started == []
    (launcher.directory / "restoring").touch()
    down(launcher, wipe=True)
    assert not launcher.directory.exists()


def test_stale_restoring_marker_is_removed_on_create(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    launcher.directory.mkdir()
    (launcher.directory / "restoring").touch()
    launcher.create(plan(options))
    assert not launcher.half_restored


def test_foreign_directory_is_refused_untouched(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    launcher.directory.mkdir()
    (launcher.directory / "thesis.tex").write_text("years of work")
    with pytest.raises(ConfigError, match="holds other files"):
        up(launcher, options)
    assert [path.name for path in launcher.directory.iterdir()] == ["thesis.tex"]


def test_failed_up_leaves_nothing_behind(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    (launcher.directory.parent / "fail").write_text("0001-003")
    with pytest.raises(LaunchError, match=r"node 0001-003 ended: this node was told to fail"):
        up(launcher, options)
    assert not launcher.directory.exists()
    launcher.directory.mkdir()
    with pytest.raises(LaunchError):
        up(make_launcher(), options)
    assert list(launcher.directory.iterdir()) == []


def test_interrupted_up_keeps_a_new_cluster_with_client_writes(make_launcher, options, monkeypatch):
    launcher = make_launcher()
    (launcher.directory.parent / "written").touch()
    start_all = importlib.import_module(up.__module__)._start_all

    def start_and_interrupt(*arguments, **keywords):
        start_all(*arguments, **keywords)
        raise KeyboardInterrupt

    monkeypatch.setattr(f"{up.__module__}._start_all", start_and_interrupt)
    with pytest.raises(KeyboardInterrupt) as caught:
        up(launcher, options)
    assert "stopped but not deleted" in caught.value.__notes__[0]
    assert launcher.exists() and not launcher.running()


@pytest.mark.skipif(not can_mount(), reason="only root can mount a small disk")
def test_exit_reason_of_a_node_is_reported_on_a_full_disk(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    beside = launcher.directory.parent
    (beside / "fail").write_text("0001-003")
    (beside / "full-disk").touch()
    disk = SmallDisk(launcher.directory, 1)
    disk.mount()
    try:
        with pytest.raises(LaunchError, match=r"node 0001-003 ended: this node was told to fail"):
            up(launcher, options)
        assert list(launcher.directory.iterdir()) == []
    finally:
        disk.close()


def test_node_that_fails_to_restart_does_not_stop_the_others(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    """The node's log may be corrupt, for example. The shard has a majority without it."""
    launcher = make_launcher()
    up(launcher, options)
    down(launcher)
    (launcher.directory.parent / "fail").write_text("0001-002")
    result = up(make_launcher(), UpOptions())
    assert result.failed == {"0001-002": "this node was told to fail"}
    assert result.started == ["0001-001", "0001-003"]
    assert set(launcher.running()) == {"0001-001", "0001-003"}
    again = up(make_launcher(), UpOptions())
    assert (again.started, again.failed) == ([], result.failed)
    assert set(launcher.running()) == {"0001-001", "0001-003"}
    (launcher.directory.parent / "fail").unlink()
    assert up(make_launcher(), UpOptions()).started == ["0001-002"]


def test_a_restart_that_would_leave_a_shard_without_majority_is_undone_and_keeps_the_data(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    down(launcher)
    (launcher.directory.parent / "fail").write_text("0001-002 0001-003")
    with pytest.raises(LaunchError, match=r"node 0001-00[23] ended: this node was told to fail"):
        up(make_launcher(), UpOptions())
    assert launcher.running() == {}
    assert (launcher.node_directory(NodeId("0001-001")) / "data").exists()


def test_repeatedly_crashing_engines_are_reported_early(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    (launcher.directory.parent / "no-engine").touch()
    with pytest.raises(LaunchError, match=r"engine of node 0001-00. died 3 times.* code 1; it said: no$"):
        up(launcher, options)
    assert not launcher.directory.exists()


@pytest.mark.parametrize(
    ("change", "words"),
    [
        ({"engine": "/nonexistent/valkey"}, "no such file"),
        ({"azs": ("only",)}, "no majority"),
        ({"azs": ("a", "a", "b")}, "named twice"),
        ({"shards": 0}, "not between"),
        ({"port": 70_000}, "port"),
        ({"election_timeout_ms": (300, 150)}, "above MIN"),
        ({"election_timeout_ms": (1, 2)}, "at least"),
    ],
)
def test_a_bad_option_is_one_line_and_creates_nothing(
    make_launcher: MakeLauncher, options: UpOptions, change: dict[str, object], words: str
) -> None:
    launcher = make_launcher()
    with pytest.raises((ConfigError, EngineError), match=words) as caught:
        up(launcher, replace(options, **change))  # type: ignore[arg-type]  # each row fits its field
    assert "\n" not in str(caught.value)
    assert not launcher.directory.exists()


def test_every_taken_port_is_named_before_anything_is_made(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    assert options.port is not None
    taken = [socket.create_server(("127.0.0.1", port)) for port in (options.port + 1, options.port + 10_002)]
    try:
        with pytest.raises(ConfigError, match=f"port {options.port + 1}, {options.port + 10_002} "):
            up(make_launcher(), options)
    finally:
        for one in taken:
            one.close()
    assert not make_launcher().directory.exists()


def bind_to_a_base_port(client: socket.socket) -> int:
    """Bind `client` to the first port of a free range for a one-shard cluster, and return that port.

    `free_base_port` probes with SO_REUSEADDR, so it also returns ports that an earlier node has left in
    TIME_WAIT. A socket without that option cannot bind them, so they are skipped.
    """
    while True:
        port = free_base_port(1, 2, AZS)
        try:
            client.bind(("127.0.0.1", port))
        except OSError as error:
            if error.errno != errno.EADDRINUSE:
                raise
        else:
            return port


def base_port_in_time_wait() -> int:
    """Leave a cluster's first port in TIME_WAIT, as a closed outgoing connection does, and return it."""
    with socket.create_server(("127.0.0.1", 0)) as server, socket.socket() as client:
        port = bind_to_a_base_port(client)
        client.connect(server.getsockname())
        other, _ = server.accept()
        client.close()
        assert other.recv(1) == b""
        other.close()
    return port


@pytest.mark.skipif(sys.platform != "linux", reason="others do not tell which process holds a port")
def test_port_in_time_wait_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    options = UpOptions(shards=1, port=base_port_in_time_wait())
    said: list[str] = []

    def on_progress(text: str) -> None:
        said.append(text)
        monkeypatch.setattr(
            "azimuth.cluster.control.local.ports.port_is_free", lambda host, port: True
        )  # the port becomes free before the timeout

    with pytest.raises(
        ConfigError, match=f"just ended hold port {options.port} for up to a minute: try again"
    ):
        plan(options)
    assert once_released(lambda: plan(options), on_progress).topology.nodes[0].port == options.port
    assert said == [f"connections that have just ended hold port {options.port} for up to a minute"]


def test_a_directory_that_cannot_be_made_or_written_is_named(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    with pytest.raises(ConfigError, match="--dir /proc/azimuth: No such file"):
        Launcher(Path("/proc/azimuth")).create(plan(options))
    launcher = make_launcher()
    launcher.create(plan(options))
    launcher.log_path(NodeId("0001-001")).mkdir()  # a directory, because permissions do not stop root
    with pytest.raises(LaunchError, match=r"cannot start a node: .*0001-001/node.log: Is a directory"):
        launcher.start([NodeId("0001-001")])


def test_options_that_contradict_the_saved_cluster_are_an_error(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    check_agrees(launcher.config, replace(options, shards=1, replicas=2, azs=("az-a", "az-b", "az-c")))
    for wrong in (UpOptions(shards=2), UpOptions(replicas=1), UpOptions(port=9), UpOptions(azs=("x",))):
        with pytest.raises(ConfigError, match="this cluster has"):
            up(make_launcher(), wrong)
    with pytest.raises(ConfigError, match=r"election-timeout-ms \d+,\d+, not 500,900"):
        up(make_launcher(), UpOptions(election_timeout_ms=(500, 900)))


def test_config_edited_to_an_unsafe_placement_is_refused(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    down(launcher)
    text = launcher.config_path.read_text()
    launcher.config_path.write_text(text.replace('az = "az-b"', 'az = "az-a"'))
    for wrong in (UpOptions(), UpOptions(allow_unsafe_placement=True)):
        with pytest.raises(
            ConfigError, match=r"cluster\.toml: shard 0001: without az-a .* no majority"
        ) as caught:
            up(make_launcher(), wrong)
        assert "allow_unsafe_placement = true" in str(caught.value)
    with pytest.raises(ConfigError, match="no majority"):
        make_launcher().start(launcher.node_ids())
    assert launcher.running() == {}
    launcher.config_path.write_text(text)
    assert len(up(make_launcher(), UpOptions()).started) == 3


def test_unsafe_placement_that_was_allowed_is_remembered(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    unsafe = replace(options, azs=("az-a", "az-b"), allow_unsafe_placement=True)
    launcher = make_launcher()
    first = up(launcher, unsafe)
    assert len(first.warnings) == 1
    down(launcher)
    again = up(make_launcher(), UpOptions())
    assert (len(again.started), again.warnings) == (3, first.warnings)
    assert up(make_launcher(), UpOptions()).warnings == first.warnings


def test_up_restarts_killed_nodes(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    launcher.kill([NodeId("0001-003")])
    assert up(make_launcher(), UpOptions()).started == ["0001-003"]


def test_status_has_the_documented_form(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    launcher.kill([NodeId("0001-003")])
    with AdminClient(launcher.topology.nodes) as admin:
        overview = json.loads(json.dumps(collect(launcher, admin)))
    (shard,) = overview["shards"]
    assert (shard["id"], shard["slots"], shard["term"], shard["primary"]) == (
        "0001",
        ["0-16383"],
        1,
        "0001-001",
    )
    primary, replica, dead = shard["nodes"]
    assert (primary["role"], primary["alive"], primary["lag"]) == ("primary", True, 0)
    assert (replica["role"], replica["commit_offset"], replica["applied_offset"], replica["lag"]) == (
        "replica",
        10,
        8,
        2,
    )
    assert (dead["alive"], dead["state"], dead["role"], dead["az"]) == (False, "dead", None, "az-c")
    assert primary["address"] == f"127.0.0.1:{options.port}"


def test_status_finds_nodes_that_a_supervisor_started(
    make_launcher: MakeLauncher, options: UpOptions, tmp_path: Path
) -> None:
    """Nodes started as by `azimuth node run` are found. A node that answers with another cluster's id is
    not."""
    launcher = make_launcher()
    launcher.create(plan(options))
    foreign = tmp_path / "other.toml"
    foreign.write_text(
        launcher.config_path.read_text().replace(f'"{launcher.topology.cluster_id}"', '"another"', 1)
    )
    started = []
    for node, config in (("0001-001", launcher.config_path), ("0001-002", foreign)):
        (tmp_path / node).mkdir()
        argv = [*FAKE_NODE, "--config", str(config), "--node", node, "--data", str(tmp_path / node)]
        started.append(subprocess.Popen(argv, stderr=subprocess.PIPE, text=True))
    try:
        for process in started:
            assert process.stderr is not None
            assert "node_started" in process.stderr.readline()
        with AdminClient(launcher.topology.nodes) as admin:
            (shard,) = collect(launcher, admin)["shards"]
    finally:
        for process in started:
            process.terminate()
            process.communicate()
    assert [(node["alive"], node["state"], node["role"]) for node in shard["nodes"]] == [
        (True, "running", "primary"),
        (False, "dead", None),
        (False, "dead", None),
    ]
    assert shard["primary"] == "0001-001"


def test_concurrent_port_probes_do_not_interfere() -> None:
    port = free_base_port(1, 2, AZS)
    answers: list[bool] = []
    threads = [
        threading.Thread(target=lambda: answers.extend(port_is_free("127.0.0.1", port) for _ in range(5_000)))
        for _ in range(2)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert len(answers) == 10_000
    assert all(answers)
    with socket.create_server(("127.0.0.1", port)):  # sets SO_REUSEADDR, as the probes do
        assert not port_is_free("127.0.0.1", port)


def test_two_ups_at_once_make_one_cluster(make_launcher: MakeLauncher, options: UpOptions) -> None:
    outcomes: list[object] = []

    def run() -> None:
        try:
            outcomes.append(up(make_launcher(), options).started)
        except (ConfigError, LaunchError) as error:
            outcomes.append(str(error))

    threads = [threading.Thread(target=run) for _ in range(2)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    launcher = make_launcher()
    assert launcher.exists(), outcomes
    assert sorted(launcher.running()) == launcher.node_ids()
    # One call created the cluster. The other was refused, or found it running.
    assert [outcome for outcome in outcomes if isinstance(outcome, list) and outcome]
    assert len([outcome for outcome in outcomes if isinstance(outcome, list) and outcome]) == 1


def test_up_that_loses_the_lock_does_not_delete_the_cluster(
    make_launcher: MakeLauncher, options: UpOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher, other = make_launcher(), make_launcher()
    monkeypatch.setattr(launcher, "lock_timeout_s", 0.1)
    create, holding = launcher.create, ExitStack()

    def create_and_be_overtaken(config: ClusterConfig, *, restoring: bool) -> bool:
        made = create(config, restoring=restoring)
        holding.enter_context(other.locked())
        return made

    monkeypatch.setattr(launcher, "create", create_and_be_overtaken)
    with holding, pytest.raises(LaunchError, match="another azimuth command"):
        up(launcher, options)
    assert other.exists()


def test_damaged_state_file_is_ignored_and_nodes_are_adopted(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    running = launcher.running()

    def damage(text: str = "") -> Launcher:
        (launcher.directory / "state.json").write_text(text, encoding="latin-1")
        return make_launcher()

    try:
        for text in (
            "[]",
            '{"nodes": 3, "isolated": []}',
            '{"nodes": {"0001-001": {"pid": "self", "bo',
            "\0\xff",
        ):
            assert damage(text).pause(launcher.nodes_of_az("az-b")) == ["0001-002"]
            assert launcher.running() == running
            damage(text).resume(launcher.node_ids())
        assert damage().supervised() == []
        assert damage().isolate("az-c", cut=True)
        assert launcher.running() == running
        assert up(damage(), UpOptions()).started == []
    finally:
        assert len(down(damage())) == 3
    assert [ref for ref in running.values() if is_alive(ref)] == []


def test_down_works_on_a_full_disk(
    make_launcher: MakeLauncher, options: UpOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = make_launcher()
    up(launcher, options)
    members = [member for ref in launcher.running().values() for member in family(ref)]

    def full(descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(LaunchError, match=r"state.json cannot be written: No space left on device"):
        launcher.isolate(AZS[0], True)
    assert len(down(launcher, wipe=True)) == 3
    assert [ref for ref in members if is_alive(ref)] == []
    assert not launcher.directory.exists()


@pytest.mark.parametrize("shards", [1, 9])
def test_chosen_ports_are_outside_the_ephemeral_range(shards: int) -> None:
    """Otherwise an outgoing connection could take the port of a stopped node."""
    for _ in range(20):
        base = free_base_port(shards, 2, ("az-a", "az-b", "az-c"))
        assert 1024 <= base <= 32768 - 10_000 - 3 * shards


def test_tail_reads_the_last_lines(tmp_path: Path) -> None:
    path = tmp_path / "log"
    assert tail(path, 3) == []
    path.write_text("".join(f"line {n}\n" for n in range(50_000)))
    assert tail(path, 2) == ["line 49998", "line 49999"]
    assert tail(path, 0) == []
    assert len(tail(path, 100_000)) == 50_000


def test_parallel_clusters_get_disjoint_ports_even_when_stopped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("azimuth.cluster.control.local.up.port_is_free", lambda host, port: True)
    monkeypatch.delenv("AZIMUTH_PORTS", raising=False)
    taken: set[int] = set()
    for within in ports_apart(32):
        base = free_base_port(16, 5, AZS, within)  # the largest cluster that a scenario may have
        topology = make_topology(shards=16, replicas=5, azs=[Az(az) for az in AZS], host="h", base_port=base)
        ports = {port for node in topology.nodes for port in (node.port, node.peer_port, bus_port(node))}
        assert len(ports) == 3 * len(topology.nodes) and not ports & taken
        taken |= ports


def test_a_killed_node_leaves_no_socket_directory(make_launcher: MakeLauncher, options: UpOptions) -> None:
    launcher = make_launcher()
    up(launcher, options)
    node = launcher.node_ids()[0]
    made = []
    for name in ("engine", "snapshot-engine"):
        engine = launcher.node_directory(node) / name
        engine.mkdir(exist_ok=True)
        made.append(make_socket_directory(engine))
    assert all(each.is_dir() for each in made)
    launcher.kill([node])
    assert not any(each.exists() for each in made)


def test_new_node_is_saved_only_after_its_certificate_exists(
    make_launcher: MakeLauncher, options: UpOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = make_launcher()
    launcher.create(plan(replace(options, tls=True)))
    comes = newcomer_like(launcher.topology.nodes[0], 3, host="127.0.0.1", port=7900, peer_port=17900)

    def killed(*_: object) -> None:
        raise KeyboardInterrupt

    with monkeypatch.context() as patched, pytest.raises(KeyboardInterrupt), launcher.locked():
        patched.setattr("azimuth.cluster.control.local.cluster_directory.ensure_certificates", killed)
        launcher.add(comes)
    assert comes.id not in make_launcher().node_ids()
    with launcher.locked():
        launcher.add(comes)
    assert comes.id in make_launcher().node_ids()
    assert (launcher.directory / "tls" / f"{comes.id}.crt").exists()


@pytest.fixture
def outdated(make_launcher: MakeLauncher, options: UpOptions) -> Launcher:
    """Return the launcher of a stopped cluster whose certificates have expired."""
    launcher = make_launcher()
    launcher.create(plan(replace(options, tls=True)))
    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(certificates, "LEAF_DAYS", -1)
        patched.setattr(certificates, "CLOCKS_APART", timedelta(days=2))
        certificates.ensure_certificates(launcher.directory / "tls", launcher.topology, renew=True)
    return launcher


def test_up_renews_expired_certificates(outdated: Launcher, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("azimuth.cluster.control.local.up._start_all", lambda *_, **__: ([], {}))
    up(outdated, UpOptions())
    ends = certificates.expiries(outdated.directory / "tls", outdated.topology)
    assert min(ends.values()) > datetime.now(UTC)


def test_expired_certificates_are_reported_as_the_cause(outdated: Launcher) -> None:
    """Without the authority's key they cannot be renewed. No command waits for nodes that cannot answer."""
    (outdated.directory / "tls" / "ca.key").unlink()
    ended = "certificates ended on 20..-..-..: run `azimuth certs`"
    for asks in (lambda: up(outdated, UpOptions()), outdated.wait_serving, lambda: read_access(outdated)):
        with pytest.raises(ConfigError, match=ended):
            asks()
    assert outdated.running() == {}
    shown = CliRunner().invoke(cli, ["status", "--dir", str(outdated.directory)])
    assert "0001-003" in shown.stdout
    assert re.search(ended, shown.stderr)


def test_command_reloads_the_config_after_taking_the_lock(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    """Each command has read cluster.toml before it gets the lock."""
    launcher, waiting = make_launcher(), make_launcher()
    launcher.create(plan(options))
    old, *others = waiting.topology.shards[0].nodes
    comes = newcomer_like(old, 3, host="127.0.0.1", port=7900, peer_port=17900)
    with launcher.locked():
        launcher.change_nodes(old.shard, [*others, comes])
    with waiting.locked():
        assert waiting.node_ids() == ["0001-002", "0001-003", "0001-004"]
        assert waiting.start([old.id]) == [], "a node that is gone is not started again"


def test_joining_node_does_not_count_when_options_are_compared(
    make_launcher: MakeLauncher, options: UpOptions
) -> None:
    launcher = make_launcher()
    launcher.create(plan(options))
    first = launcher.topology.nodes[0]
    comes = newcomer_like(first, 3, host="127.0.0.1", port=7900, peer_port=17900)
    with launcher.locked():
        launcher.add(replace(comes, joining=True))
    check_agrees(launcher.config, UpOptions(replicas=2))


def test_shard_commands_fail_without_a_cluster_and_create_nothing(make_launcher: MakeLauncher) -> None:
    launcher = make_launcher()
    launcher.directory.mkdir()
    with pytest.raises(ConfigError, match="no cluster in"):
        add_shard(launcher, print)
    with pytest.raises(ConfigError, match="no cluster in"):
        remove_shard(launcher, "0002", print)
    assert list(launcher.directory.iterdir()) == []


def test_shard_is_not_added_while_keys_exist_outside_database_zero() -> None:
    """Such keys remain from the time when the cluster was plain."""
    said = b"# Keyspace\r\ndb0:keys=5,expires=0,avg_ttl=0\r\ndb3:keys=2,expires=0,avg_ttl=0\r\n"
    launcher: Any = SimpleNamespace(node_ids=lambda: ["0001-001"])
    admin: Any = SimpleNamespace(
        engine_reports=lambda nodes: dict.fromkeys(nodes, SimpleNamespace(info=said))
    )
    with pytest.raises(ConfigError, match="0001-001 holds 2 keys in other databases than 0"):
        _check_databases(launcher, admin)
    said = said.partition(b"db3")[0]
    _check_databases(launcher, admin)


def test_file_system_without_locks_is_reported(
    make_launcher: MakeLauncher, options: UpOptions, monkeypatch: pytest.MonkeyPatch
) -> None:
    launcher = make_launcher()
    launcher.directory.mkdir()

    def refuse(descriptor: int, how: int) -> None:
        raise OSError(errno.ENOLCK, os.strerror(errno.ENOLCK))

    monkeypatch.setattr("fcntl.flock", refuse)
    with pytest.raises(ConfigError, match=r"cannot lock .*/lock: No locks available"), launcher.locked():
        pass


def test_down_stops_a_node_that_cluster_toml_no_longer_lists(make_launcher, options, monkeypatch) -> None:
    launcher = make_launcher()
    up(launcher, options)
    started = launcher.node_ids()
    with monkeypatch.context() as patch:
        patch.setattr(launcher, "node_ids", lambda: started[1:])
        assert down(launcher) == started
