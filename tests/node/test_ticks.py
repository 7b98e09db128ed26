"""An idle shard ticks only as often as its heartbeats require, and still detects failures as quickly."""

from collections import Counter

import pytest

from azimuth.cluster.shard.routing.gossip import Gossip
from tests.support.node_world import Member, World

pytestmark = pytest.mark.nightly


def counting(world: World) -> Counter[str]:
    ticks: Counter[str] = Counter()

    def count(member: Member) -> None:
        on_tick = member.node.on_tick

        def counted(quiesced_us: int = 0) -> None:
            ticks[member.id] += 1
            on_tick(quiesced_us)

        member.node.on_tick = counted  # type: ignore[method-assign]

    for member in world.members.values():
        count(member)
    return ticks


def test_idle_node_ticks_once_per_heartbeat_and_a_busy_node_at_the_full_rate() -> None:
    world = World(seed=5)
    client = world.client(world.primary())
    assert client.call("SET", "k", "v") == b"OK"
    world.run(1_000_000)
    ticks = counting(world)
    world.run(1_000_000)
    assert max(ticks.values()) <= 27
    ticks.clear()
    end = world.now + 1_000_000
    while world.now < end:
        client.call("INCR", "n")
    assert ticks[world.primary().id] > 60


def test_follower_paused_while_quiescent_does_not_depose_the_leader() -> None:
    world = World(seed=6)
    primary = world.primary()
    world.run(1_000_000)
    term = primary.node.raft.term
    for member in world.members.values():
        if member is not primary:
            world.pause(member.id)
            world.run(5_000_000)
            world.resume(member.id)
            world.run(1_000_000)
    assert (primary.node.raft.is_leader, primary.node.raft.term) == (True, term)


def test_quiescence_does_not_delay_detection_of_a_dead_leader() -> None:
    world = World(seed=7)
    primary = world.primary()
    world.run(1_000_000)
    world.crash(primary.id)
    world.primary(within_us=700_000, but=primary.id)


def test_idle_cluster_sends_fewer_messages_and_gossip_causes_no_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(World, "native", False)
    world = World(shards=2)
    gossip, deliver = [], world.deliver

    def count_and_deliver(sender, to, message):
        gossip.extend([message] * isinstance(message, Gossip))
        deliver(sender, to, message)

    world.deliver = count_and_deliver
    counts = []
    for unobserved_us in (3_000_000, 12_000_000):
        world.run(unobserved_us)
        gossip.clear()
        world.run(6_000_000)
        counts.append(len(gossip))
    assert counts[1] < 0.6 * counts[0]
    assert not any(message.needs_tick for message in gossip)
