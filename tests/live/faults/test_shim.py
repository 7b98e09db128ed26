"""Tests of the shim's disk and clock faults, first on single calls and then on real clusters."""

import ast
import errno
import itertools
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import hiredis
import pytest

import azimuth.cluster.system.directory
from azimuth.cluster import native
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port, plan
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.faults import shim_control
from azimuth.cluster.live.faults.power_cut import NothingSurvives
from azimuth.cluster.live.faults.shim import READS, RWF_DSYNC, WRITES, Shim, ShimControl, lose_unsynced
from azimuth.cluster.live.faults.tmpfs import SmallDisk, can_mount, leftovers
from azimuth.cluster.types import NodeId
from tests.e2e.raw import Client, Connection, InDoubtError, NotSentError
from tests.live.faults.shim_processes import listing
from tests.support.checked_load import LISTS, CheckedLoad, list_keys
from tests.support.running_cluster import Cluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.nightly

COMMAND = (sys.executable, "-P", "-m", "azimuth.cluster.live.faults.shim")
BOOTTIME = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)
HOUR_MS = 3_600_000


@pytest.fixture
def shim(tmp_path: Path) -> Iterator[Shim]:
    with Shim(tmp_path / "data") as installed:
        yield installed


def create(path: Path, content: bytes = b"") -> int:
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT)
    os.pwrite(descriptor, content, 0)
    return descriptor


def refused(call: Callable[..., object], *arguments: object, **options: object) -> bool:
    try:
        call(*arguments, **options)
    except OSError as error:
        assert error.errno == errno.ENOSPC
        return True
    return False


# -- the disk, call by call --------------------------------------------------------------------------------


def test_on_a_full_thin_disk_nothing_can_be_written(shim: Shim, tmp_path: Path) -> None:
    data = tmp_path / "data"
    log = create(data / "log", b"x" * 8192)
    shim.control.disk_full()
    assert refused(os.pwrite, log, b"y", 0)
    assert refused(os.pwritev, log, [b"y"], 0, RWF_DSYNC)
    assert refused(os.write, log, b"y")
    assert refused(os.posix_fallocate, log, 0, 100)
    assert refused(os.open, data / "new", os.O_WRONLY | os.O_CREAT)
    assert refused(os.mkdir, data / "wal")
    assert not refused(os.fsync, log)
    assert os.pread(log, 9000, 0) == b"x" * 8192 and sorted(p.name for p in data.glob("[!s]*")) == ["log"]
    assert shim.control.seen.refused == 6
    (tmp_path / "elsewhere").write_bytes(b"y")
    shim.control.disk_free()
    assert os.pwrite(log, b"y", 0) == 1
    os.close(log)


def test_on_a_full_disk_reserved_blocks_can_be_written(shim: Shim, tmp_path: Path) -> None:
    log = create(tmp_path / "data" / "log")
    os.posix_fallocate(log, 0, 8192)
    shim.control.disk_full(reserved_blocks_hold=True)
    assert not refused(os.pwritev, log, [b"y" * 8192], 0, RWF_DSYNC)
    assert refused(os.pwrite, log, b"y", 8192)
    assert refused(os.posix_fallocate, log, 0, 16384)
    assert not refused(os.posix_fallocate, log, 0, 8192)
    assert refused(os.open, tmp_path / "data" / "new", os.O_WRONLY | os.O_CREAT)
    os.close(log)


@pytest.mark.parametrize(
    "call", ["pwrite", "pwritev", "write", "fsync", "fdatasync", "fsync of the directory"]
)
def test_stall_blocks_writes_and_syncs_until_it_ends(shim: Shim, tmp_path: Path, call: str) -> None:
    log = create(tmp_path / "data" / "log", b"old")
    directory = os.open(tmp_path / "data", os.O_RDONLY)
    calls: dict[str, Callable[[], object]] = {
        "pwrite": lambda: os.pwrite(log, b"new", 0),
        "pwritev": lambda: os.pwritev(log, [b"new"], 0, RWF_DSYNC),
        "write": lambda: os.write(log, b"new"),
        "fsync": lambda: os.fsync(log),
        "fdatasync": lambda: os.fdatasync(log),
        "fsync of the directory": lambda: os.fsync(directory),
    }
    before = shim.control.seen.stalled
    shim.control.disk_stall(HOUR_MS)
    thread = threading.Thread(target=calls[call], daemon=True)
    thread.start()
    wait_until(lambda: shim.control.seen.stalled > before, "the call waits")
    if "write" in call:
        assert os.pread(log, 3, 0) == b"new", "what a stalled write leaves behind when the process is killed"
    assert thread.is_alive()
    shim.control.disk_free()
    thread.join(DEADLINE_S)
    assert not thread.is_alive()
    os.close(log)
    os.close(directory)


@pytest.mark.parametrize("fault", ["none", "stall", "lie"])
def test_writes_and_syncs_reach_the_kernel_once_and_unchanged(tmp_path, monkeypatch, fault) -> None:
    calls = []
    monkeypatch.setattr(os, "pwritev", lambda *arguments: calls.append(arguments) or 3)
    monkeypatch.setattr(os, "fdatasync", calls.append)
    with Shim(tmp_path) as shim:
        log = create(tmp_path / "log")
        shim.control.syncs_lie(fault == "lie")
        if fault == "stall":
            shim.control.disk_stall(50)
        os.pwritev(log, [b"new"], 5, RWF_DSYNC)
        os.fdatasync(log)
        os.close(log)
    assert calls == [(log, [b"new"], 5, RWF_DSYNC), log]


def test_a_stall_ends_by_itself(shim: Shim, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The clock advances by 10 ms at each reading, so the stall cannot end before the sync starts."""
    monkeypatch.setattr(shim_control, "_real_monotonic_ns", itertools.count(step=10_000_000).__next__)
    log = create(tmp_path / "data" / "log")
    shim.control.disk_stall(50)
    os.fsync(log)
    os.close(log)
    assert shim.control.seen.stalled == 1 and shim.control.stall_left_ns <= 0


def test_engine_directory_node_log_and_outside_paths_are_not_watched(shim: Shim, tmp_path: Path) -> None:
    shim.control.disk_full()
    os.mkdir(tmp_path / "data" / "engine")
    for path in ("elsewhere", "data/engine/x", "data/node.log", "data-2"):
        os.close(create(tmp_path / path, b"x"))
    assert shim.control.seen.refused == 0


def test_a_descriptor_that_was_closed_is_forgotten(shim: Shim, tmp_path: Path) -> None:
    log = create(tmp_path / "data" / "log")
    os.close(log)
    shim.control.disk_full()
    with open(tmp_path / "other", "wb", buffering=0) as other:  # not opened through the shim
        assert other.fileno() == log, "the number was given out again"
        assert os.pwrite(log, b"y", 0) == 1


def test_unmodelled_file_operations_fail_an_assertion(shim: Shim, tmp_path: Path) -> None:
    data = tmp_path / "data"
    log = create(data / "log")
    for call in (
        lambda: os.link(data / "log", data / "second"),
        lambda: os.rename(data / "log", tmp_path / "log"),
        lambda: os.truncate(data / "log", 3),
        lambda: os.dup(log),
        lambda: os.fdopen(log),
    ):
        with pytest.raises(AssertionError):
            call()
    os.close(log)


def test_wal_code_calls_only_functions_that_the_shim_covers() -> None:
    """Check the WAL's source code: before it calls another function of `os`, the shim must support that
    function."""
    tree = ast.parse(Path(azimuth.cluster.system.directory.__file__).read_text(encoding="utf-8"))
    called = {
        node.func.attr
        for node in ast.walk(tree)
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Attribute)
        and isinstance(node.func.value, ast.Name)
        and node.func.value.id == "os"
    }
    assert {"open", "pwrite", "pwritev", "fsync", "fdatasync", "posix_fallocate", "rename"} <= called
    assert called - set(WRITES) - set(READS) == set()
    plain = {
        node.func.id
        for node in ast.walk(tree)
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
    }
    assert "open" not in plain


def test_uninstall_restores_the_patched_functions(tmp_path: Path) -> None:
    before = [getattr(os, name) for name in WRITES], time.time, time.clock_gettime_ns
    with Shim(tmp_path):
        assert os.open is not before[0][0]
    assert ([getattr(os, name) for name in WRITES], time.time, time.clock_gettime_ns) == before


NATIVE_WRITER = """
import os, sys
from pathlib import Path
from azimuth.cluster.live.faults.shim import Shim
from azimuth.cluster.native import core
data, lib = Path(sys.argv[1]), core.lib
with Shim(data) as shim:
    core.inject_faults(shim, *shim.control.clock_fields)
    def create(name):
        file = os.open(data / name, os.O_RDWR | os.O_CREAT)
        os.pwrite(file, b"old", 0)
        os.fsync(file)
        os.fsync(os.open(data, os.O_RDONLY))
        return file
    assert lib.system_calls.pwritev2(create("no flag"), b"new", 3, 0, 0) == 3
    assert lib.write_at(create("writeback"), b"new", 3, 0, False) == 3
    assert lib.write_at(create("flag"), b"new", 3, 0, True) == 3
    lib.system_calls.lacks_dsync = True
    assert lib.write_at(create("separate sync"), b"new", 3, 0, True) == 3
    full = create("full")
    print(lib.write_at(os.open(data / "full", os.O_RDONLY), b"new", 3, 0, True), core.ffi.errno)
    shim.control.disk_full()
    print(lib.write_at(full, b"new", 3, 0, True), core.ffi.errno, flush=True)
    os._exit(0)  # the extension still points into the control file
"""


@pytest.mark.process
@pytest.mark.skipif(native.core is None, reason="needs the C extension")
def test_write_from_c_is_durable_only_with_its_own_flag_or_sync(tmp_path: Path) -> None:
    output = subprocess.check_output([sys.executable, "-P", "-c", NATIVE_WRITER, tmp_path], text=True)
    assert output.splitlines() == [f"-1 {errno.EBADF}", f"-1 {errno.ENOSPC}"]
    lose_unsynced(tmp_path, NothingSurvives())
    kept = {name for name, content in listing(tmp_path) if content == b"new"}
    assert kept == {"flag", "separate sync"}


# -- clocks ------------------------------------------------------------------------------------------------


def test_jump_moves_only_the_boot_clock_and_the_wall_clock(shim: Shim) -> None:
    clocks: list[Callable[[], float]] = [
        lambda: time.clock_gettime(BOOTTIME),
        lambda: time.clock_gettime_ns(BOOTTIME) / 1e9,
        time.time,
        lambda: time.time_ns() / 1e9,
        lambda: time.clock_gettime(time.CLOCK_REALTIME),
    ]
    monotonic = time.monotonic()  # first, so that it spans all readings
    before = [clock() for clock in clocks]
    shim.control.clock_jump(HOUR_MS)
    after = [clock() for clock in clocks]
    passed = time.monotonic() - monotonic
    for was, now in zip(before, after, strict=True):
        assert 3600 <= now - was <= 3600 + passed + 0.001
    shim.control.clock_jump(HOUR_MS)
    assert time.clock_gettime(BOOTTIME) - after[0] >= 3600


def test_drift_changes_the_clock_rate_without_a_jump(tmp_path: Path) -> None:
    with ShimControl.create(tmp_path / "shim") as control:
        control.clock_jump(1000)
        begin = time.clock_gettime_ns(BOOTTIME)
        assert control.clock_ahead_ns(begin) == 1_000_000_000
        control.clock_drift(20)
        now = time.clock_gettime_ns(BOOTTIME)
        assert 1_000_000_000 <= control.clock_ahead_ns(now) <= 1_000_000_000 + (now - begin) // 5 + 1
        second = control.clock_ahead_ns(now + 1_000_000_000) - control.clock_ahead_ns(now)
        assert abs(second - 200_000_000) <= 1
        control.clock_drift(-20)
        now = time.clock_gettime_ns(BOOTTIME)
        second = control.clock_ahead_ns(now + 1_000_000_000) - control.clock_ahead_ns(now)
        assert abs(second + 200_000_000) <= 1
        control.clock_drift(0)
        assert control.clock_ahead_ns(now) == control.clock_ahead_ns(now + HOUR_MS)
        ahead_ns = control.clock_ahead_ns(now)
        control.clock_jump(-1)
        assert (control.clock_ahead_ns(now), control.wall_back_ns) == (ahead_ns, 1_000_000)


def test_the_clock_never_goes_back_when_its_change_comes_late(shim: Shim) -> None:
    """The thread that changes the clock can be delayed between reading it and publishing the change."""
    with shim.control._clock_change() as (now_ns, ahead_ns, _):
        pass
    shim.control.clock_jump(HOUR_MS)  # the clock stands still until real time has made up for this jump
    seen = time.clock_gettime_ns(BOOTTIME)
    shim.control._put_clock(now_ns, ahead_ns, 0)
    assert time.clock_gettime_ns(BOOTTIME) == seen
    shim.control.clock_jump(HOUR_MS)
    assert time.clock_gettime_ns(BOOTTIME) > seen


def test_event_loop_timers_follow_the_clock_drift(shim: Shim) -> None:
    loop: Any = __import__("uvloop").new_event_loop()
    try:
        shim.control.clock_drift(300)
        fast = loop.call_later(1000, lambda: None).when() - loop.time()
        shim.control.clock_drift(-50)
        slow = loop.call_later(1000, lambda: None).when() - loop.time()
        shim.control.clock_drift(0)
        true = loop.call_later(1000, lambda: None).when() - loop.time()
    finally:
        loop.close()
    assert (round(fast / 10), round(slow / 10), round(true / 10)) == (25, 200, 100)


# -- the control file --------------------------------------------------------------------------------------


def test_control_file_is_created_once_and_outlives_the_node(tmp_path: Path) -> None:
    with ShimControl.create(tmp_path / "shim") as first, ShimControl.create(tmp_path / "shim") as second:
        first.disk_full()
        first.clock_jump(5)
        assert second.full and second.clock_ahead_ns(time.clock_gettime_ns(BOOTTIME)) == 5_000_000
    with Shim(tmp_path) as shim:
        assert shim.control.full and shim.control.seen.pid == os.getpid()
        assert refused(os.open, tmp_path / "new", os.O_WRONLY | os.O_CREAT)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["shim", "shim.unsynced"]


def test_missing_or_invalid_control_file_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="no node runs under the shim here"):
        ShimControl(tmp_path / "shim")
    (tmp_path / "shim").write_bytes(b"x" * 4096)
    with pytest.raises(ConfigError, match="not a control file of this version"):
        ShimControl(tmp_path / "shim")
    (tmp_path / "shim").write_bytes(b"x")
    with pytest.raises(ConfigError, match="not a control file"):
        ShimControl.create(tmp_path / "shim")


# -- real clusters -----------------------------------------------------------------------------------------


class ShimCluster(Cluster):
    """Three nodes of one shard, each under the shim."""

    def __init__(self, directory: Path) -> None:
        super().__init__(directory)
        self.launcher = Launcher(directory, node_command=COMMAND)

    def __enter__(self) -> ShimCluster:
        super().__enter__()
        return self

    def control(self, node: NodeId) -> ShimControl:
        return ShimControl(self.launcher.node_directory(node) / "shim")

    def events(self, node: NodeId) -> list[dict[str, Any]]:
        """Return all events that the node has logged, across restarts."""
        lines = self.launcher.log_path(node).read_text().splitlines()
        return [json.loads(line) for line in lines if line.startswith("{") and line.endswith("}")]

    def logged(self, node: NodeId, event: str) -> list[dict[str, Any]]:
        return [found for found in self.events(node) if found.get("event") == event]

    def ended(self, node: NodeId) -> bool:
        return node not in self.launcher.running()

    def cut_the_power(self, rng: random.Random) -> list[str]:
        self.launcher.kill(self.launcher.node_ids())
        nodes = self.launcher.node_ids()
        return [str(lose_unsynced(self.launcher.node_directory(node), rng)) for node in nodes]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[ShimCluster]:
    with ShimCluster(tmp_path / "cluster") as running:
        yield running


@pytest.mark.feature("operate/recovery")
@pytest.mark.e2e
@pytest.mark.story  # any change to how a node writes files can break or bypass the shim
def test_a_primary_whose_disk_is_full_stops_and_others_serve(nodes: ShimCluster) -> None:
    with CheckedLoad.to(nodes.addresses, clients=3) as load:
        load.wait_for_progress()
        old = nodes.primary()
        with nodes.control(old) as control:
            control.disk_full()
            wait_until(lambda: nodes.ended(old), "the node with the full disk has ended")
            assert nodes.logged(old, "disk_failed") and control.seen.refused
            assert nodes.primary(but=old) != old
            load.wait_for_progress()
            argv = [*COMMAND, "--config", str(nodes.launcher.config_path), "--node", old]
            again = subprocess.run(
                [*argv, "--data", str(nodes.launcher.node_directory(old))],
                capture_output=True,
                timeout=DEADLINE_S,
            )
            assert again.returncode == 74, again.stderr
            assert b"No space left on device" in again.stderr
            control.disk_free()
        nodes.launcher.start([old])
        nodes.launcher.wait_serving()
        load.wait_for_progress()
    nodes.assert_replicas_agree()
    load.verify()


@pytest.mark.e2e
def test_write_is_acknowledged_with_one_stalled_disk_but_not_with_two(nodes: ShimCluster) -> None:
    with CheckedLoad.to(nodes.addresses, clients=3) as load:
        load.wait_for_progress()
        primary = nodes.primary()
        replica = next(node for node in nodes.launcher.node_ids() if node != primary)
        with nodes.control(primary) as own, nodes.control(replica) as other:
            own.disk_stall(HOUR_MS)  # the other two disks still work, so the shard keeps serving
            load.wait_for_progress()
            assert own.seen.stalled
            assert nodes.primary() == primary
            other.disk_stall(HOUR_MS)
            connection = Connection(nodes.address(primary), timeout_s=DEADLINE_S)
            connection.send("SET", "one copy", "durable")
            wait_until(lambda: other.seen.stalled > 0, "a second disk stands")
            answer = connection.read()  # the leader steps down without a majority of working disks
            assert isinstance(answer, hiredis.ReplyError) and str(answer).startswith("INDOUBT"), (
                "one durable copy"
            )
            other.disk_free()
            assert nodes.raw_client().until_answered("two copies", "SET", "two copies", "durable") == b"OK"
            load.wait_for_progress()
            lost = nodes.cut_the_power(NothingSurvives())  # the primary's disk is still stalled
            assert "un-synced sectors lost" in lost[nodes.launcher.node_ids().index(primary)]
            own.disk_free()
    nodes.again()
    assert nodes.raw_client().until_answered("two copies", "GET", "two copies") == b"durable"
    load.verify()
    nodes.assert_replicas_agree()


class Reader(threading.Thread):
    """A thread that reads a list's length and records replies that miss an acknowledged write."""

    def __init__(self, client: Client, key: str, acked: Callable[[], int]) -> None:
        super().__init__(daemon=True)
        self.client, self.key, self.acked = client, key, acked
        self.reads = 0
        self.stale: list[tuple[int, int]] = []
        self.stopping = threading.Event()

    def run(self) -> None:
        while not self.stopping.is_set():
            least = self.acked()
            try:
                reply = self.client.call(self.key, "LLEN", self.key)
            except InDoubtError, NotSentError:
                continue
            if isinstance(reply, int):
                self.reads += 1
                if reply < least:
                    self.stale.append((reply, least))


@pytest.mark.e2e
def test_a_clock_that_jumps_ends_the_lease_and_no_read_is_stale(nodes: ShimCluster) -> None:
    with CheckedLoad.to(nodes.addresses, clients=2, lists=2) as load:
        load.wait_for_progress()
        (key,) = list_keys(1)
        reader = Reader(nodes.raw_client(), key, lambda: load.acknowledged_in(key))
        reader.start()
        rng = random.Random(8)
        for _ in range(6):
            jumping = nodes.primary()
            before = len(nodes.logged(jumping, "tick_late"))
            with nodes.control(jumping) as control:
                control.clock_jump(rng.choice((700, 5_000, 60_000)))
            wait_until(
                lambda node=jumping, had=before: len(nodes.logged(node, "tick_late")) > had,  # type: ignore[misc]
                "the node has seen its clock jump",
            )
            load.wait_for_progress()
        read = reader.reads
        wait_until(lambda: reader.reads > read, "reads go on")
        reader.stopping.set()
        reader.join(DEADLINE_S)
    assert not reader.stale
    nodes.assert_replicas_agree()
    load.verify()


@pytest.mark.e2e
def test_isolated_primary_serves_no_read_after_a_clock_jump(nodes: ShimCluster) -> None:
    """The lease is measured on the primary's own clock, so a jump forward makes it expire."""
    old = nodes.primary()
    connection = Connection(nodes.address(old), timeout_s=DEADLINE_S)
    assert connection.call("SET", "k", "old") == b"OK"
    assert connection.call("GET", "k") == b"old"
    nodes.launcher.isolate(nodes.az_of(old), True)
    with nodes.control(old) as control:
        control.clock_jump(60_000)
    connection.send("GET", "k")
    new = nodes.primary(but=old)
    assert Connection(nodes.address(new)).call("SET", "k", "new") == b"OK"
    assert isinstance(connection.read(), hiredis.ReplyError)
    nodes.launcher.isolate(nodes.az_of(old), False)
    nodes.assert_replicas_agree()


@pytest.mark.e2e
def test_power_cut_of_all_nodes_loses_no_acknowledged_write(nodes: ShimCluster) -> None:
    for rng in (random.Random(1), NothingSurvives()):
        with CheckedLoad.to(nodes.addresses, clients=3) as load:
            load.wait_for_progress()
            lost = nodes.cut_the_power(rng)
        nodes.again()
        try:
            load.verify()
        except AssertionError as error:
            raise AssertionError(f"{error} after a power cut that took {lost}") from None
        client = nodes.raw_client()
        for key in list_keys(LISTS):
            assert client.until_answered(key, "DEL", key) == 1
    nodes.assert_replicas_agree()


@pytest.mark.e2e
def test_with_disks_that_lie_a_power_cut_loses_acknowledged_writes(nodes: ShimCluster) -> None:
    """A control for the previous test: the simulated power cut can lose data."""
    for node in nodes.launcher.node_ids():
        with nodes.control(node) as control:
            control.syncs_lie()
    with CheckedLoad.to(nodes.addresses, clients=3) as load:
        load.wait_for_progress()
        lost = nodes.cut_the_power(NothingSurvives())
    assert all("un-synced sectors lost" in text for text in lost), lost
    nodes.again()
    with pytest.raises(AssertionError, match="differs in"):
        load.verify()


@pytest.mark.e2e
@pytest.mark.skipif(not can_mount(), reason="mounting needs root on Linux")
def test_really_full_disk_stops_only_its_own_node(tmp_path: Path) -> None:
    """The node's text log is on the same disk, so the node cannot even log the error."""
    launcher = Launcher(tmp_path / "cluster")
    small = Cluster(tmp_path / "cluster")
    small.launcher = launcher
    launcher.create(plan(UpOptions(shards=1, port=free_base_port(1, 2, DEFAULT_AZS))))
    victim = launcher.node_ids()[0]
    try:
        with SmallDisk(launcher.node_directory(victim), 200) as disk:
            launcher.start(launcher.node_ids())
            launcher.wait_serving()
            disk.fill()
            fill_last_page(launcher.log_path(victim))
            client = small.raw_client()
            value = b"x" * (1 << 20)
            for number in range(70):  # more than one 64 MB segment, so a new segment is needed
                key = f"big:{number}"
                wait_until(lambda key=key: answered_ok(client, key, value), f"{key} is acknowledged")  # type: ignore[misc]
            assert small.primary(but=victim) != victim  # a primary has exited, and a follower falls behind
            assert set(launcher.running()) >= set(launcher.node_ids()) - {victim}
            for number in range(70):
                key = f"big:{number}"
                assert client.until_answered(key, "STRLEN", key) == len(value)
            disk.free()
            launcher.start([victim])
            launcher.wait_serving()
            small.assert_replicas_agree()
    finally:
        launcher.kill(launcher.node_ids())
    assert leftovers(tmp_path) == []


def fill_last_page(path: Path) -> None:
    """Append to a file until ENOSPC. On a full disk, a file can still grow to the end of its last page."""
    with path.open("ab", buffering=0) as file:
        while not refused(file.write, b"\n"):
            pass


def answered_ok(client: Client, key: str, value: bytes) -> bool:
    try:
        return client.call(key, "SET", key, value) == b"OK"
    except InDoubtError, NotSentError:
        return False


@pytest.mark.e2e
def test_node_under_the_shim_stops_and_restarts_normally(nodes: ShimCluster) -> None:
    victim = nodes.primary()
    assert nodes.logged(victim, "shim_installed")
    nodes.launcher.stop([victim])
    assert nodes.logged(victim, "node_stopped")[-1]["exit_code"] == 0
    other = nodes.primary(but=victim)
    os.kill(nodes.launcher.running()[other].pid, signal.SIGKILL)
    wait_until(lambda: nodes.ended(other), "it is gone")
    nodes.again()
    nodes.assert_replicas_agree()
