"""P10: how fast a node with data restarts and catches up, compared with an engine that loads the same RDB
file.

Values are random, so that an RDB is as large as its data and no engine saves time by compressing them.
"""

import os
import random
import shutil
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import median

import hiredis

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.results import Result, compared
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.workloads import encode, key_name
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.cluster_status import describe_states
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot, decode
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import NodeId, Offset

VALUE_BYTES = 1000
BATCH_KEYS = 256
IN_FLIGHT_KEYS = 1024
WRITE_TIMEOUT_S = 30.0  # limit on the time without progress
RECEIVE_BYTES = 1 << 16
POLL_S = 0.01
BACK_TIMEOUT_S = 600.0
LOG_PART = 0.4  # share of the data that is rewritten; at 0.5 the node would take a new snapshot
PEER_LOAD = "the engine loads that RDB by itself"


def key_count(megabytes: int) -> int:
    """Return how many keys the recovery benchmark must write to store `megabytes` of values."""
    return max(1, megabytes * 1_000_000 // VALUE_BYTES)


def write(ours: OurCluster, count: int, seed: int) -> None:
    """Fill the cluster with `count` keys for the recovery benchmark.

    The keys have the names that the load generator uses, and random values derived from `seed`.
    Unacknowledged writes are resent after a failover. Raises BenchError if no write is acknowledged for
    WRITE_TIMEOUT_S.
    """
    written, waiter = 0, Waiter(WRITE_TIMEOUT_S, poll_s=POLL_S, error=BenchError, clock=time)
    while written < count:
        try:
            acked, failure = _write_from(ours.primary(), written, count, seed)
        except BenchError as error:  # no primary at the moment
            acked, failure = written, str(error)
        if acked > written:
            written = acked
            waiter.deadline.extend()
        else:
            waiter.sleep_or_raise("an acknowledged write", failure)


def _write_from(node: NodeSpec, first: int, count: int, seed: int) -> tuple[int, str]:
    """Write the keys with the indexes in `range(first, count)` to `node`, until the first error.

    Returns the index of the first unacknowledged key and the error, or `(count, "")` if all writes succeed.
    """
    reader, sent, acked = hiredis.Reader(), first, first
    try:
        with socket.create_connection((node.host, node.port), timeout=WRITE_TIMEOUT_S) as connection:
            while acked < count:
                while sent < min(count, acked + IN_FLIGHT_KEYS):
                    numbers = range(sent, min(count, sent + BATCH_KEYS))
                    connection.sendall(b"".join(_set(n, seed) for n in numbers))
                    sent = numbers.stop
                reader.feed(connection.recv(RECEIVE_BYTES) or _lost())
                while (reply := reader.gets()) is not False:
                    if isinstance(reply, hiredis.ReplyError):
                        return acked, str(reply)
                    acked += 1
    except OSError as error:
        return acked, str(error)
    return acked, ""


def _set(number: int, seed: int) -> bytes:
    value = random.Random(seed << 32 | number).randbytes(VALUE_BYTES)
    return encode(b"SET", key_name(number), value)


def _lost() -> bytes:
    raise ConnectionError("closed")


class _Made(Exception):
    """An exception that aborts a snapshot download once the manifest has arrived.

    The benchmark only needs to know that the snapshot was taken, and does not need its data.
    """


def take_snapshot(admin: AdminClient, node: NodeId) -> Snapshot:
    """Make `node` take a snapshot of everything committed, as `azimuth snapshot create` does, and return its
    manifest."""
    made: list[Snapshot] = []

    def on_reply(reply: admin_pb2.SnapshotReply) -> None:
        if reply.WhichOneof("body") == "manifest":
            made.append(decode(reply.manifest))
            raise _Made

    try:
        admin.snapshot(node, on_reply)
    except _Made:
        return made[0]
    except Unreachable as error:
        raise BenchError(str(error)) from None
    raise BenchError(f"node {node} sent no manifest")


def keep_file(ours: OurCluster, node: NodeId, snapshot: Snapshot) -> Path:
    """Create a hard link to a node's snapshot file and return the link's path, so that the file remains
    available after the node deletes old snapshots."""
    path = ours.launcher.directory / "p10.rdb"
    os.link(ours.launcher.node_directory(node) / "snapshots" / (snapshot.name + DATA_SUFFIX), path)
    return path


def engine_load_s(rdb: Path) -> float:
    """Start an engine on `rdb`, and return the seconds until it has loaded the file and answers."""
    begin = time.monotonic()
    with loaded(find_engine(None), DataFile(rdb), "P10"):
        return time.monotonic() - begin


def restart_s(ours: OurCluster, node: NodeId) -> float:
    """Kill and restart `node`, and return its startup time in seconds.

    The node measures this time itself, from its start until it serves clients.
    """
    ours.launcher.kill([node])
    ours.launcher.start([node])
    return wait_serving_ms(ours, node) / 1000


def wait_serving_ms(ours: OurCluster, node: NodeId) -> int:
    """Wait until the node serves, and return how long after its start it began to. Raises BenchError on
    timeout."""
    waiter = Waiter(BACK_TIMEOUT_S, poll_s=POLL_S, error=BenchError, clock=time)
    while node not in (answers := ours.admin.statuses([node])) or not answers[node].serving_after_ms:
        waiter.sleep_or_raise(f"node {node} to serve", describe_states([node], answers))
    return answers[node].serving_after_ms


def caught_up_s(ours: OurCluster, node: NodeId, offset: Offset) -> float:
    """Wait until the node's engine has applied everything up to `offset`, and return the seconds that this
    took."""
    begin = time.monotonic()
    waiter = Waiter(BACK_TIMEOUT_S, poll_s=POLL_S, error=BenchError, clock=time)
    while True:
        answers = ours.admin.statuses([node])
        if node in answers and answers[node].is_replica and answers[node].applied_offset >= offset:
            return time.monotonic() - begin
        waiter.sleep_or_raise(f"node {node} to catch up", describe_states([node], answers))


def committed(ours: OurCluster) -> Offset:
    primary = ours.primary().id
    return Offset(ours.admin.statuses([primary])[primary].commit_offset)


def catch_up_mb_s(ours: OurCluster, node: NodeId, count: int, seed: int) -> float:
    """Measure how fast a lagging replica catches up, in MB/s. `node` is paused while `count` keys are
    written, and is then resumed."""
    before = committed(ours)
    ours.launcher.pause([node])
    try:
        write(ours, count, seed)
    finally:
        ours.launcher.resume([node])
    target = committed(ours)
    return (target - before) / 1e6 / caught_up_s(ours, node, target)


def install_mb_s(ours: OurCluster, node: NodeId, snapshot: Snapshot) -> float:
    """Restart `node` with an empty disk, and return the rate in MB/s at which it fetches and loads the
    snapshot."""
    ours.launcher.kill([node])
    shutil.rmtree(ours.launcher.node_directory(node))
    target = committed(ours)
    ours.launcher.start([node])
    return snapshot.size / 1e6 / caught_up_s(ours, node, target)


@contextmanager
def snapshots_all_the_time(ours: OurCluster, node: NodeSpec) -> Iterator[None]:
    """Make `node` take snapshots continuously during the `with` block. Raises BenchError if a snapshot
    fails."""
    stopped, errors = threading.Event(), []

    def make() -> None:
        try:
            with AdminClient([node]) as admin:
                while not stopped.is_set():
                    write(ours, 1, 0)  # so that the next snapshot has something new
                    take_snapshot(admin, node.id)
        except (BenchError, OSError) as error:
            errors.append(str(error))

    thread = threading.Thread(target=make, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()
    if errors:
        raise BenchError(errors[0])


def p10_recovery(run: Run) -> list[Result]:
    """Measure how fast a node recovers from a kill, a pause and a lost disk, and how a snapshot affects GET
    latency."""
    settings = run.settings
    size = f"{settings.data_mb:,} MB"
    keys = key_count(settings.data_mb)
    with our_cluster(shards=1) as ours:
        run.say(f"recovery: writing {size}")
        write(ours, keys, seed=0)
        primary = ours.primary()
        node = next(id for id in ours.launcher.node_ids() if id != primary.id)
        for each in ours.launcher.node_ids():
            run.say(f"recovery: node {each} makes a snapshot")
            snapshot = take_snapshot(ours.admin, each)
            if each == node:
                rdb, kept = keep_file(ours, node, snapshot), snapshot
        restarts = restarts_of(run, "recovery, restart", ours, node, rdb)
        gets = run.alternate(
            "recovery, GET beside a snapshot",
            [
                lambda: get_beside_snapshots(ours, keys, settings.seconds).p99_us / 1000,
                lambda: get_alone(ours, keys, settings.seconds).p99_us / 1000,
            ],
        )
        take_snapshot(ours.admin, node)
        write(ours, max(1, int(keys * LOG_PART)), seed=1)
        with_log = restarts_of(run, "recovery, restart with log", ours, node, rdb)
        caught_up, installed = [], []
        for number in range(settings.rounds):
            run.say(f"recovery: catching up, round {number + 1} of {settings.rounds}")
            caught_up.append(catch_up_mb_s(ours, node, max(1, keys // 5), seed=number))
            installed.append(install_mb_s(ours, node, kept))
    part = f"{LOG_PART:.0%} of it"
    return [
        compared("P10", f"restart of a node with {size}", "s", 1.5, False, PEER_LOAD, restarts),
        compared(
            "P10.log", f"the same, and {part} written again since its snapshot",
            "s", 1.5, False, PEER_LOAD, with_log,
        ),
        compared(
            "P10.get", "GET, 50 connections, while the primary makes a snapshot: p99",
            "ms", 1.3, False, "without a snapshot", gets,
        ),
        Result("P10.lag", "a held node catches up with a fifth of it", median(caught_up), "MB/s", 50, True),
        Result("P10.disk", "a node without its disk gets and loads it", median(installed), "MB/s", 50, True),
    ]  # fmt: skip


def restarts_of(run: Run, name: str, ours: OurCluster, node: NodeId, rdb: Path) -> list[tuple[float, ...]]:
    return run.alternate(name, [lambda: restart_s(ours, node), lambda: engine_load_s(rdb)])


def get_alone(ours: OurCluster, keys: int, seconds: float) -> Figures:
    return ours.run(Load(port=0, work="get", key_count=keys, seconds=seconds))


def get_beside_snapshots(ours: OurCluster, keys: int, seconds: float) -> Figures:
    with snapshots_all_the_time(ours, ours.primary()):
        return get_alone(ours, keys, seconds)
