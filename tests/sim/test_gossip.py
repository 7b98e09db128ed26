"""Gossip in a cluster that is too large to name every leader in every message."""

import pytest

from azimuth.cluster.node import gossip
from azimuth.cluster.node.node import GOSSIP_INTERVAL_US
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.shard.routing.members import shard_of
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.nightly

SHARDS = gossip.SMALL_CLUSTER_SHARDS_MAX + 1


def booted(**settings):
    stage = Stage("list", shards=SHARDS, primaries_return_after_us=0, **settings)
    stage.sim._boot()
    stage.go(100 * MS)
    return stage


def all_know_the_primaries(sim):
    nodes = [machine.node.inner for machine in sim.machines_in_order if machine.node is not None]
    return sim.all_serve() and all(
        node.primary_of(shard) == sim.primary_id_of(shard) for node in nodes for shard in sim.shards
    )


def zone(sim):
    return [machine for machine in sim.machines_in_order if machine.az == "az-a"]


def test_new_leaders_are_announced_at_once_without_the_leaders_of_other_shards():
    stage = booted()
    sim, sent = stage.sim, []
    send = sim.network.send

    def record(sender, to, message):
        if isinstance(message, Gossip) and shard_of(sender) != shard_of(to):
            sent.append((sender, to, {shard for shard, _, _ in message.leaderships}))
        send(sender, to, message)

    sim.network.send = record
    began_us = sim.world.now
    sim.faults.kill(zone(sim), lose_unsynced=True)
    assert sim.go(2 * SECOND, sim.all_serve)
    stage.go(2 * sim.config.delay_max_us)
    assert all_know_the_primaries(sim)

    periods = (sim.world.now - began_us) // GOSSIP_INTERVAL_US + 1
    others = [(sender, shards) for sender, to, shards in sent if shards != {shard_of(sender), shard_of(to)}]
    assert len(sent) > len(others)
    assert all(shards == set(sim.shards) for _, shards in others)
    assert all([sender for sender, _ in others].count(node) <= periods for node in sim.machines)


def test_node_that_missed_an_announcement_learns_the_leader_from_a_third_shard():
    stage = booted()
    sim = stage.sim
    observer = sim.machines["0002-001"]
    sim.faults.cut([machine for machine in sim.machines_in_order if machine.shard != "0003"], [observer])
    sim.faults.kill([sim.primary_of("0001")], lose_unsynced=True)
    assert sim.go(2 * SECOND, lambda: sim.primary_of("0001") is not None)
    assert sim.go(30 * SECOND, lambda: observer.node.inner.primary_of("0001") == sim.primary_id_of("0001"))


def test_restarted_node_learns_all_leaders_from_its_own_shard(monkeypatch):
    stage = booted()
    sim = stage.sim
    replica = sim.machines["0002-003"]
    for machine in sim.machines_in_order:  # so that no periodic gossip reaches the replica
        monkeypatch.setattr(machine.node.inner._gossip, "on_slow_tick", lambda now_us: None)
    stage.go(10 * MS)
    sim.faults.kill([replica], lose_unsynced=False)()
    stage.go(2 * GOSSIP_INTERVAL_US + 100 * MS)
    assert replica.node is not None and all_know_the_primaries(sim)


@pytest.mark.nightly
def test_shard_that_lost_all_disks_learns_from_its_neighbours_that_it_has_formed_before():
    stage = booted(first_start=True, snapshot_bytes=1 << 20)
    sim = stage.sim
    assert sim.go(10 * SECOND, lambda: all_know_the_primaries(sim))
    members = [machine for machine in sim.machines_in_order if machine.shard == "0003"]
    for start in [sim.faults.wipe(machine) for machine in members]:
        start()
    stage.go(SECOND)
    assert all(machine.node.inner.bootstrap.history.formed_before for machine in members)
    assert sim.leader_of("0003") is None
