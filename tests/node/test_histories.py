"""Followers and the log archive tell a shard's histories, and the running copies of a cluster, apart."""

from copy import deepcopy

import pytest

import azimuth.cluster.sim.archive.run  # noqa: F401  # registers the script of time marks with the model engine
from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.histories import history_changes
from azimuth.cluster.archive.plan import MIXED_COPIES, plan_restore, restorable_ranges
from azimuth.cluster.archive.replay import ReplayReader
from azimuth.cluster.archive.takeover import OTHER_COPY
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.archive.writer_records import list_conflicts
from azimuth.cluster.node.history import HistoryLog
from azimuth.cluster.node.psync.replication_id import OTHER_HISTORY, branch_ends
from azimuth.cluster.shard.history import BRANCHES_MAX, HistoryRecord, decode
from azimuth.cluster.shard.log_reader import LogPositionGone, LogReader
from azimuth.cluster.sim.archive.store import MemoryStore
from tests.node.archiving import archive_to, write
from tests.node.forming_world import SECOND, FormingWorld
from tests.support.node_world import text

KEYS = {"0001": "b", "0002": "a"}  # one of each shard


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_follower_continues_after_a_restart_or_upgrade_and_is_refused_by_another_history(
    is_upgraded, monkeypatch
):
    if is_upgraded:
        monkeypatch.setattr(HistoryLog, "is_enabled", False)  # as in storage format 4
    world = FormingWorld()
    psync = write(world)
    monkeypatch.undo()
    world.restart()
    world.history_id()
    assert world.client(world.primary()).call(*psync).startswith(b"CONTINUE")
    world.restart(loses_disks=True)
    world.request_first_start()
    assert write(world, "other")[2] == psync[2]
    assert f"NOMASTERLINK {OTHER_HISTORY}" in text(world.client(world.primary()).call(*psync))


def answer_to(world, psync):
    reply = world.client(world.primary()).call(*psync)
    return reply.decode() if isinstance(reply, bytes) else text(reply)


def copy_disks(world):
    return {node: deepcopy(member.storage) for node, member in world.members.items()}


def start_from(world, disks):
    for node in world.members:
        world.crash(node)
    for node, member in world.members.items():
        member.storage = deepcopy(disks[node])
        world.start(node)


@pytest.mark.parametrize("later_writes", [0, 1, 10])
@pytest.mark.parametrize("has_restarted", [False, True])
def test_follower_with_writes_that_older_disks_lack_is_refused(later_writes, has_restarted):
    world = FormingWorld()
    contained = write(world)
    disks = copy_disks(world)
    if has_restarted:
        start_from(world, disks)
    ahead = write(world, "lost")
    start_from(world, disks)
    for _ in range(later_writes):
        write(world, "next")
    assert f"NOMASTERLINK {OTHER_HISTORY}" in answer_to(world, ahead)
    newest_id = write(world)[1]
    assert answer_to(world, contained) == f"CONTINUE {newest_id}"


def test_follower_continues_after_several_restarts_of_all_nodes():
    world, positions = FormingWorld(), []
    for _ in range(4):
        positions.append(write(world))
        start_from(world, copy_disks(world))
    newest_id = write(world)[1]
    assert len({newest_id, *(it[1] for it in positions)}) == 5
    assert {answer_to(world, it) for it in positions} == {f"CONTINUE {newest_id}"}


def test_failovers_keep_the_replication_id():
    world = FormingWorld()
    first_id = write(world)[1]
    for _ in range(4):
        world.run(SECOND)
        old = world.primary()
        world.crash(old.id)
        assert write(world)[1] == first_id
        world.start(old.id)


def test_only_the_newest_branches_are_remembered():
    record = HistoryRecord(history_id=1)
    for start in range(BRANCHES_MAX + 2):
        record = decode(record.merged(record.next_branch(start, random_id=-start)).encode())
    ends = branch_ends("cluster", "0001", "first", record.branches, 1_000)
    assert list(ends.values()) == [*range(3, BRANCHES_MAX + 2), 1_000] and "first" not in ends


def has(store, value):
    return any(value.encode() in data for data in store.objects.values())


@pytest.mark.ci
@pytest.mark.parametrize("copied", ["while stopped", "while running", "without disks", "and compacted"])
def test_second_copy_of_a_cluster_archives_only_after_the_first_has_stopped(copied, monkeypatch):
    store, worlds = MemoryStore(), {"first": FormingWorld(), "second": FormingWorld(seed=1)}
    first, second = worlds.values()
    archive_to(store, first)
    write(first, "shared")
    first.run_until(lambda: has(store, "shared"))
    second.run(first.now - second.now)
    for node in second.nodes() if copied != "without disks" else ():
        second.crash(node.node_id)
        second.members[node.node_id].storage = deepcopy(first.members[node.node_id].storage)
        second.start(node.node_id)
    if copied == "while stopped":
        first.restart()
        archive_to(store, first)
    archive_to(store, second)
    for step in range(12):
        for name, world in worlds.items():
            write(world, f"{name} {step}")
            world.run(SECOND // 4)
    (writing,) = (name for name in worlds if has(store, f"{name} 8"))
    ((name, waiting),) = (it for it in worlds.items() if it[0] != writing)
    assert writing == "first" or copied == "while stopped"
    assert OTHER_COPY in waiting.primary().node.archiver.problem()
    assert not worlds[writing].primary().node.archiver.problem()
    owner_id = worlds[writing].primary().node.archiver._node.copy_ids.known[-1]
    assert list_conflicts(store, first.topology.cluster_id)[-1] == owner_id

    if copied == "and compacted":
        catalog = Catalog(store, first.topology.cluster_id)
        end = catalog.tail_header(catalog.shards["0001"][-1]).end

        def check(reader):
            if reader.position == end:
                raise LogPositionGone("compacted")

        monkeypatch.setattr(LogReader, "check", check)
        while waiting.primary().node.replica.stream.index <= end.index:
            write(waiting)
    waiting.run_until(lambda: has(store, f"{name} 11"))
    assert len(list(history_changes(Catalog(store, first.topology.cluster_id), "0001"))) == 1


def write_to_shards(world, value):
    for shard, key in KEYS.items():
        assert world.client(world.primary(shard)).call("SET", key, f"{value} in {shard}") == b"OK"
    world.run(SECOND // 4)


def archived_cluster(store):
    """Return a cluster of two shards that have begun to archive at the same moment."""
    world = FormingWorld(shards=2)
    write_to_shards(world, "shared")
    for shard in KEYS:
        archive_to(store, world, shard)
    world.run_until(lambda: all(node.archiver.marker.archived.time_ms for node in world.nodes("")))
    assert not any(node.archiver.failures for node in world.nodes(""))
    return world


def start_copy(original, seed):
    """Return a cluster that has started from copies of the disks of `original`."""
    world = FormingWorld(seed, shards=2)
    for node in world.members:
        world.crash(node)
    world.run(original.now - world.now)
    for node, member in world.members.items():
        member.storage = deepcopy(original.members[node].storage)
        world.start(node)
    return world


def plans_of_all_times(catalog):
    ranges = restorable_ranges(catalog, 50)
    return [plan_restore(catalog, at) for first, last in ranges for at in range(first, last + 1, 50)]


@pytest.mark.nightly
def test_one_copy_archives_all_shards_and_no_time_mixes_the_copies_unnoticed():
    original = archived_cluster(store := MemoryStore())
    first, second = start_copy(original, 1), start_copy(original, 2)
    archive_to(store, first, "0001")
    first.run(SECOND)
    archive_to(store, second, "0002")  # its log continues the archive, and no other copy has written there
    second.run(SECOND)
    for step in range(16):
        if step == 8:
            archive_to(store, first, "0002")
            archive_to(store, second, "0001")
        if step == 13:  # so that the shards' archives end at different times
            first.primary("0002").node.archiver.stop()
        write_to_shards(first, f"first {step}")
        write_to_shards(second, f"second {step}")
    assert not has(store, "second 0") and all(has(store, f"first 9 in {shard}") for shard in KEYS)
    assert all(OTHER_COPY in second.primary(shard).node.archiver.problem() for shard in KEYS)

    second.run(5 * SECOND)
    catalog, restored = Catalog(store, first.topology.cluster_id), set()
    for plan in plans_of_all_times(catalog):
        log = b"".join(
            piece for it in plan.replays for piece in ReplayReader(catalog, it, None, "").effects()
        )
        restored.add((b"first" in log, b"second" in log, plan.incomplete))
    assert restored == {(False, False, ""), (True, False, ""), (True, True, MIXED_COPIES), (False, True, "")}

    write_to_shards(first, "resumed")  # the former owner was only paused
    first.run(SECOND)
    assert not has(store, "resumed")


@pytest.mark.nightly
@pytest.mark.parametrize("returning", [["0002"], ["0001", "0002"]])
def test_restart_of_all_nodes_continues_the_archive_without_waiting_or_doubt(returning):
    original = archived_cluster(store := MemoryStore())
    original.primary("0002").node.archiver.stop()
    for step in range(4):
        write_to_shards(original, f"late {step}")
    world = start_copy(original, 1)
    for shard in returning:
        archive_to(store, world, shard)
    end_us = world.now + 2 * SECOND
    world.run_until(lambda: world.now > end_us or any(node.archiver.problem() for node in world.nodes("")))
    assert world.now > end_us and has(store, "late 3 in 0002")
    assert {it.incomplete for it in plans_of_all_times(Catalog(store, world.topology.cluster_id))} == {""}


def test_primary_whose_clock_is_ahead_prunes_by_the_clocks_of_the_others(monkeypatch):
    world, cutoffs, prune = FormingWorld(), [], ShardWriter.prune
    node = world.primary().node
    node._shell.wall_ms = lambda: world.now // 1000 + (1 << 41)
    world.run_until(lambda: node.health.clocks.skew_ms)
    monkeypatch.setattr(
        ShardWriter, "prune", lambda it, cutoff_ms, shards: cutoffs.append(cutoff_ms) or prune(it, 0, shards)
    )
    archive_to(MemoryStore(), world)
    world.run_until(lambda: cutoffs)
    assert cutoffs[0] < 0


def test_slots_do_not_move_while_the_data_are_marked_as_incomplete():
    world, outcomes = FormingWorld(shards=2), []
    node = world.primary().node
    node.migration.mark_incomplete("restore", "half is missing", outcomes.append)
    world.run_until(lambda: outcomes)
    assert "half is missing" in node.moves.refusal and not node.clients.write_refusal
    node.migration.accept_incomplete("restore", outcomes.append)
    world.run_until(lambda: not node.moves.refusal)
