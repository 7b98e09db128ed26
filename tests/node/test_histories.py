"""Followers and the log archive tell a shard's histories, and the running copies of a cluster, apart."""

from copy import deepcopy

import pytest

import azimuth.cluster.sim.archive.run  # noqa: F401  # registers the script of time marks with the model engine
from azimuth.cluster.node.archive.takeover import OTHER_COPY
from azimuth.cluster.node.features import ALL_FEATURES, Feature
from azimuth.cluster.node.psync.replication_id import OTHER_HISTORY
from azimuth.cluster.shard.archive.catalog import Catalog
from azimuth.cluster.shard.archive.histories import history_changes
from azimuth.cluster.shard.archive.writer import ShardWriter
from azimuth.cluster.sim.archive.store import MemoryStore
from tests.node.archiving import archive_to, write
from tests.node.forming_world import SECOND, FormingWorld
from tests.support.node_world import text


def restart_with(world, features):
    for member in world.members.values():
        member.features = features
    world.restart()


@pytest.mark.parametrize("is_upgraded", [False, True])
def test_follower_continues_after_a_restart_or_upgrade_and_is_refused_by_another_history(is_upgraded):
    world = FormingWorld()
    if is_upgraded:
        restart_with(world, ALL_FEATURES - {Feature.HISTORY, Feature.OPERATIONS})
    psync = write(world)
    restart_with(world, ALL_FEATURES)
    world.history_id()
    assert world.client(world.primary()).call(*psync) == b"CONTINUE"
    world.restart(loses_disks=True)
    assert write(world, "other")[2] == psync[2]
    assert f"NOMASTERLINK {OTHER_HISTORY}" in text(world.client(world.primary()).call(*psync))


def has(store, value):
    return any(value.encode() in data for data in store.objects.values())


@pytest.mark.ci
@pytest.mark.parametrize("copied", ["while stopped", "while running", "without disks"])
def test_second_copy_of_a_cluster_archives_only_after_the_first_has_stopped(copied):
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
    (writing,) = (name for name in worlds if has(store, f"{name} 5"))
    ((name, waiting),) = (it for it in worlds.items() if it[0] != writing)
    assert writing == "first" or copied != "without disks"
    assert OTHER_COPY in waiting.primary().node.archiver.problem()
    assert not worlds[writing].primary().node.archiver.problem()

    waiting.run_until(lambda: has(store, f"{name} 11"))
    assert len(list(history_changes(Catalog(store, first.topology.cluster_id), "0001"))) == 1


def test_primary_whose_clock_is_ahead_prunes_by_the_clocks_of_the_others(monkeypatch):
    world, cutoffs, prune = FormingWorld(), [], ShardWriter.prune
    node = world.primary().node
    node._shell.wall_ms = lambda: world.now // 1000 + (1 << 41)
    world.run_until(lambda: node.health.clock_skew_ms)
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
