"""Tests of snapshots and log compaction with real processes: retention, recovery and cleanup."""

import hashlib
import os
import shutil
import signal
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import grpc
import psutil
import pytest
import redis

from azimuth.cluster.backups.commands.catalog import list_sets, no_report
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.verify import verify_set
from azimuth.cluster.control.local.processes import family
from azimuth.cluster.control.local.up import down
from azimuth.cluster.runtime.pb import admin_pb2, admin_pb2_grpc
from azimuth.cluster.shard.snapshot.manifest import decode
from azimuth.cluster.types import NodeId
from tests.e2e.small_logs import KIB, LOG_BYTES, NODES, VALUE_BYTES, SmallLogs, working_in
from tests.support.checked_load import CheckedLoad
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


def flip(path: Path, position: int) -> None:
    with path.open("r+b") as file:
        file.seek(position)
        byte = file.read(1)
        file.seek(position)
        file.write(bytes([byte[0] ^ 1]))


def disk_use(data: Path) -> int:
    """Return the size in bytes of a node's log and snapshots."""
    total = 0
    for name in ("wal", "snapshots", "snapshot-engine"):
        for path in (data / name).glob("*"):
            with suppress(FileNotFoundError):
                total += path.stat().st_size
    return total


@pytest.fixture
def make(tmp_path: Path) -> Iterator[Callable[..., SmallLogs]]:
    made: list[SmallLogs] = []

    def start(**settings: Any) -> SmallLogs:
        made.append(SmallLogs(tmp_path / "cluster", **settings))
        made[-1].__enter__()
        return made[-1]

    yield start
    for cluster in made:
        cluster.__exit__()


@pytest.fixture
def cluster(make: Callable[..., SmallLogs]) -> SmallLogs:
    return make()


def test_a_restart_from_snapshot_and_log_has_all_data(cluster: SmallLogs) -> None:
    cluster.write_until_cut()
    cluster.write(50 * KIB, tag="last")
    before = cluster.digest()
    down(cluster.launcher)
    cluster.again()
    assert cluster.digest() == before
    for node in NODES:
        assert cluster.events(node, "data_opened")[-1]["snapshot"] > 0
        assert cluster.counters(node)["serving_after_ms"] > 0
        assert not cluster.counters(node)["recovering"]
    (shard,) = cluster.overview()["shards"]
    assert all(node["serving_after_ms"] > 0 and node["snapshot_index"] > 0 for node in shard["nodes"])


def test_everything_killed_at_once_comes_back_from_snapshots(cluster: SmallLogs) -> None:
    with CheckedLoad.to(cluster.addresses, clients=2) as load:
        for _ in range(2):
            cluster.write_until_cut()
            load.wait_for_progress()
            cluster.launcher.kill(cluster.launcher.node_ids())
            cluster.again()
            load.wait_for_progress()
    load.verify()
    cluster.digest()
    cluster.assert_nothing_left_over()


def test_endless_overwriting_keeps_the_disk_use_bounded(cluster: SmallLogs) -> None:
    """The bound covers two snapshots of 100 kB and the log after the older one, in 1 MB segments including
    the spare."""
    bound = 6 << 20
    answered: list[int] = []

    def cut() -> bool:
        """Return whether disk use is within the bound, and otherwise write enough to trigger another
        snapshot.

        On a slow machine the log grows a lot during one snapshot, and is compacted only after two newer ones.
        """
        if all(disk_use(cluster.data(node)) <= bound for node in NODES):
            return True
        # A busy node does not answer
        made = [cluster.counters(node).get("snapshots_made", 0) for node in NODES]
        if made != answered:
            answered[:] = made
            cluster.write(LOG_BYTES)
        return False

    for _ in range(6):
        cluster.write(4 << 20)
        wait_until(cut, "the logs are cut")
    for node in NODES:
        counters = cluster.counters(node)
        assert counters["wal_bytes"] >= 24 << 20, "of these the most is gone"
        assert counters["log_bytes"] <= bound
        assert counters["snapshots_made"] >= 6 and not counters["snapshots_failed"]
    cluster.digest()


def test_constantly_expiring_hash_fields_do_not_make_snapshots_fail(cluster: SmallLogs) -> None:
    """An engine's ordinary digest changes with each expiry, but the digests before the dump and after the
    load must match."""
    made = 0
    while made < 5:
        # On a busy machine another node may lead by now, and the commands in flight are then in doubt.
        with cluster.node_client(cluster.primary()) as client, suppress(redis.ResponseError):
            pipe = client.pipeline(transaction=False)
            for number in range(200):
                pipe.hset(f"hash:{number % 20}", f"field:{number}", "x" * VALUE_BYTES)
                pipe.execute_command(
                    "HPEXPIRE", f"hash:{number % 20}", 1 + 10 * number, "FIELDS", 1, f"field:{number}"
                )
            pipe.execute()
        counters = [cluster.counters(node) for node in NODES]
        assert not any(each["snapshots_failed"] for each in counters)
        made = min(each["snapshots_made"] for each in counters)


def test_a_follower_that_was_left_behind_gets_a_snapshot_while_the_shard_serves(cluster: SmallLogs) -> None:
    primary = cluster.primary()
    away = next(node for node in NODES if node != primary)
    cluster.write(100 * KIB)
    cluster.launcher.kill([away])
    cluster.write_until_cut([node for node in NODES if node != away])
    with CheckedLoad.to(cluster.addresses) as load:
        load.wait_for_progress()
        cluster.launcher.start([away])
        wait_until(lambda: bool(cluster.events(away, "began_anew")), "it begins again from a snapshot")
        load.wait_for_progress()
    assert not load.in_doubt, "the shard served all the time"
    load.verify()
    cluster.digest()
    cluster.assert_nothing_left_over()


def assert_is_not_elected(cluster: SmallLogs, candidate: NodeId) -> None:
    """Assert that `candidate` repeatedly asks for votes and no node becomes primary."""
    roles: list[str] = []

    def has_asked_often() -> bool:
        answers = cluster.admin.statuses(NODES).values()
        assert "primary" not in {answer.serving for answer in answers}
        roles.extend(answer.raft_role.value for answer in answers if answer.node == candidate)
        return roles.count("pre_candidate") >= 30

    wait_until(has_asked_often, "it asks for votes")


def assert_recovers_without_voting(cluster: SmallLogs, lost: NodeId, before: str) -> None:
    """Assert that `lost`, which has lost its log, does not vote until it has recovered. No node may be
    running yet.

    `lost` and one other node form a majority, but must not elect a leader.
    """
    others = [node for node in NODES if node != lost]
    cluster.launcher.start([lost, others[0]])
    wait_until(lambda: bool(cluster.counters(lost)), "it runs")
    assert cluster.counters(lost)["recovering"] == 1
    assert (cluster.data(lost) / "recovering").exists()
    assert_is_not_elected(cluster, others[0])
    os.kill(cluster.launcher.running()[lost].pid, signal.SIGKILL)  # recovery must continue after a restart
    cluster.launcher.kill([lost])
    cluster.launcher.start([lost])
    assert_is_not_elected(cluster, others[0])
    cluster.launcher.start([others[1]])
    wait_until(lambda: not (cluster.data(lost) / "recovering").exists(), "it remembers enough")
    assert cluster.digest() == before
    wait_until(lambda: cluster.counters(lost).get("recovering") == 0, "it says so")
    # The node now votes like any other.
    cluster.launcher.kill([others[1]])
    cluster.write(10 * KIB)
    cluster.launcher.start([others[1]])
    cluster.digest()


@pytest.mark.feature("operate/recovery")
def test_a_node_whose_disk_was_lost_comes_back_and_does_not_vote_meanwhile(cluster: SmallLogs) -> None:
    cluster.write_until_cut()
    before = cluster.digest()
    lost = next(node for node in NODES if node != cluster.primary())
    down(cluster.launcher)
    shutil.rmtree(cluster.data(lost))
    assert_recovers_without_voting(cluster, lost, before)
    assert cluster.events(lost, "disk_lost")
    cluster.assert_nothing_left_over()


def test_node_with_a_corrupt_log_recovers_from_its_own_snapshot(cluster: SmallLogs) -> None:
    cluster.write_until_cut()
    before = cluster.digest()
    lost = cluster.primary()
    down(cluster.launcher)
    # Not the last segment, so the damage cannot be a torn tail
    log = min((cluster.data(lost) / "wal").glob("*.wal"))
    flip(log, 4 * KIB)
    damaged = log.read_bytes()
    assert_recovers_without_voting(cluster, lost, before)
    assert cluster.events(lost, "log_set_aside")
    assert (cluster.data(lost) / "wal.bad" / log.name).read_bytes() == damaged
    # The node's own snapshot was intact, so it needed none from the leader.
    assert cluster.events(lost, "data_opened")[1]["installed"]
    assert not cluster.events(lost, "began_anew")


def test_damaged_snapshot_is_quarantined_and_the_previous_one_is_used(cluster: SmallLogs) -> None:
    cluster.write_until_cut()
    before = cluster.digest()
    node = cluster.primary()
    down(cluster.launcher)
    older, newest = sorted((cluster.data(node) / "snapshots").glob("*.json"))[-2:]
    flip(newest.with_suffix(".rdb"), 100)
    cluster.again()
    assert cluster.events(node, "data_opened")[-1]["snapshot"] == decode(older.read_bytes()).index
    assert newest.with_name(newest.name + ".bad").exists() and not newest.exists()
    assert [event["name"] for event in cluster.events(node, "snapshot_quarantined")] == [newest.stem]
    assert cluster.digest() == before
    assert not cluster.events(node, "disk_lost") and not cluster.events(node, "log_set_aside")


def test_a_log_without_any_snapshot_is_set_aside(cluster: SmallLogs) -> None:
    """The log starts after the deleted snapshots."""
    cluster.write_until_cut()
    before = cluster.digest()
    node = cluster.primary()
    down(cluster.launcher)
    shutil.rmtree(cluster.data(node) / "snapshots")
    cluster.again()
    (event,) = cluster.events(node, "log_set_aside")
    assert "no snapshot covers" in event["reason"]
    wait_until(lambda: not (cluster.data(node) / "recovering").exists(), "it remembers enough")
    assert cluster.digest() == before


def test_node_whose_snapshots_are_corrupted_while_it_runs_recovers_from_its_peers(cluster: SmallLogs) -> None:
    """When the engine dies and nothing is left to rebuild it from, the node exits and recovers after a
    restart."""
    cluster.write_until_cut()
    node = next(node for node in NODES if node != cluster.primary())
    ref = cluster.launcher.running()[node]
    cluster.write_until_no_snapshot_is_due(node)
    before = cluster.digest()
    for path in (cluster.data(node) / "snapshots").glob("*.rdb"):
        flip(path, 100)
    for engine in psutil.Process(ref.pid).children(recursive=True):
        engine.kill()
    wait_until(lambda: node not in cluster.launcher.running(), "its end")
    assert cluster.events(node, "log_lost")
    cluster.launcher.start([node])
    cluster.launcher.wait_serving([node])
    assert cluster.events(node, "log_set_aside")
    wait_until(lambda: not (cluster.data(node) / "recovering").exists(), "it remembers enough")
    assert cluster.digest() == before


def test_a_node_killed_while_it_makes_a_snapshot_leaves_nothing(cluster: SmallLogs) -> None:
    cluster.write(4 << 20, keys=4000)  # so that a snapshot takes a moment
    node = next(node for node in NODES if node != cluster.primary())
    for _ in range(3):
        ref = cluster.launcher.running()[node]
        while len(family(ref)) < 3:
            cluster.write(LOG_BYTES, keys=4000)
        os.kill(ref.pid, signal.SIGKILL)
        wait_until(lambda: working_in(cluster.data(node)) == 0, "its engines died with it")
        cluster.launcher.kill([node])
        cluster.launcher.start([node])
        cluster.launcher.wait_serving([node])
    made = cluster.counters(node)["snapshots_made"]
    while cluster.counters(node)["snapshots_made"] <= made:
        cluster.write(LOG_BYTES, keys=4000)
    cluster.digest()
    cluster.assert_nothing_left_over()


def test_node_killed_during_a_snapshot_transfer_resumes_it(make: Callable[..., SmallLogs]) -> None:
    cluster = make(rate_mb_s=1)
    node = next(node for node in NODES if node != cluster.primary())
    cluster.launcher.kill([node])
    cluster.write(4 << 20, keys=4000)
    cluster.write_until_cut([other for other in NODES if other != node])
    for times in (1, 2):
        cluster.launcher.start([node])
        wait_until(
            lambda times=times: cluster.counters(node).get("installing_bytes", 0) > times << 19,  # type: ignore[misc]
            "a part of it has come",
        )
        os.kill(cluster.launcher.running()[node].pid, signal.SIGKILL)
        cluster.launcher.kill([node])
    assert not cluster.events(node, "began_anew")
    cluster.launcher.start([node])
    cluster.digest()
    assert len(cluster.events(node, "began_anew")) == 1
    cluster.assert_nothing_left_over()


def test_a_running_cluster_takes_its_daily_snapshot_by_itself(make: Callable[..., SmallLogs]) -> None:
    cluster = make(daily_at="00:00", retention_days=2)
    cluster.write(10 * KIB)
    first = cluster.primary()
    wait_until(lambda: bool(cluster.events(first, "daily_snapshot")), "the primary has seen to it")
    cluster.launcher.kill([first])
    second = cluster.primary()
    wait_until(lambda: bool(cluster.events(second, "daily_snapshot")), "the next primary has looked")
    events = [*cluster.events(first, "daily_snapshot"), *cluster.events(second, "daily_snapshot")]
    # The names differ if midnight passed
    assert events[0]["made"] and events[1]["made"] == (events[0]["name"] != events[1]["name"])
    store = open_repository(cluster.launcher.config.snapshots.store_in(cluster.launcher.directory))
    sets = list_sets(store).sets
    assert [each.name for each in sets] == sorted({event["name"] for event in events})
    assert [each.keys for each in verify_set(store, sets[0].name, None, no_report)] == [10]
    assert store.folders("") == [each.name for each in sets]
    (piece,) = sets[0].pieces
    assert sets[0].lineage and piece.history and not piece.snapshot.history  # older releases refuse the last


def test_a_user_gets_a_snapshot_of_what_is_committed_now(cluster: SmallLogs) -> None:
    cluster.write(100 * KIB)
    node = cluster.launcher.node(cluster.primary())
    with grpc.insecure_channel(f"{node.host}:{node.peer_port}") as channel:
        stub: Any = admin_pb2_grpc.AdminStub(channel)  # type: ignore[no-untyped-call]  # generated
        for _ in range(2):  # the second request reuses the snapshot
            replies = list(stub.Snapshot(admin_pb2.SnapshotRequest(), timeout=DEADLINE_S))
            (manifest,) = [decode(reply.manifest) for reply in replies if reply.manifest]
            data = b"".join(reply.chunk for reply in replies)
            assert (len(data), hashlib.sha256(data).hexdigest()) == (manifest.size, manifest.sha256)
            assert manifest.digest == cluster.digest()
        cancelled = stub.Snapshot(admin_pb2.SnapshotRequest(), timeout=DEADLINE_S)
        cancelled.cancel()
    cluster.write_until_cut()
    cluster.digest()
