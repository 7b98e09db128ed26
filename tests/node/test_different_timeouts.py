"""Members with different timeouts return no stale data, and keep their primary."""

import pytest

from azimuth.cluster.raft import RaftConfig, native_handoff
from tests.support.node_world import Client, World

SHORT = RaftConfig()
LONG = RaftConfig(election_timeout_min_ms=1500, election_timeout_max_ms=2000, heartbeat_ms=400, lease_ms=1200)


def restart(world, members, config) -> None:
    for member in members:
        world.crash(member.id)
        member.raft_config = config
        world.start(member.id)
        for other in world.members.values():
            if other is not member:
                other.node.on_handshake(member.id, member.handshake)
                other.host.end_quiescence()


def lease_left_ms(world, member) -> int:
    return (member.node.raft.lease_until_us() - world.now) // 1000


@pytest.fixture
def mixed():
    """Return a world, its primary with long timeouts, and the followers with short ones."""
    world = World()
    restart(world, world.members.values(), LONG)
    primary = world.primary()
    followers = [member for member in world.members.values() if member is not primary]
    assert Client(world, primary).call("SET", "key", "old") == b"OK"
    restart(world, followers, SHORT)
    world.run(100_000)
    return world, primary, followers


def test_isolated_primary_with_longer_timeouts_returns_no_stale_value(mixed) -> None:
    world, primary, _ = mixed
    reader = Client(world, primary)
    assert reader.call("SET", "other", "1") == b"OK"
    world.isolate(primary.id)
    assert Client(world, world.primary(but=primary.id)).call("SET", "key", "new") == b"OK"
    assert primary.node.raft.is_leader
    assert reader.call("GET", "key", within_us=10_000_000) != b"old"


def test_primary_sends_heartbeats_often_enough_for_the_shortest_timeout(mixed) -> None:
    world, primary, _ = mixed
    for _ in range(10):
        world.run(70_000)
        assert 0 < lease_left_ms(world, primary) <= SHORT.lease_ms


def test_longer_lease_does_not_rely_on_answers_from_before_a_restart(mixed) -> None:
    world, primary, followers = mixed
    restart(world, followers, LONG)
    assert lease_left_ms(world, primary) <= SHORT.lease_ms
    world.run_until(lambda: lease_left_ms(world, primary) > SHORT.lease_ms)


def test_native_path_gets_the_shortest_timing_and_returns_the_log_when_that_changes(mixed) -> None:
    world, primary, followers = mixed
    raft = primary.node.raft
    handoff = native_handoff.hand_off(raft, raft.peers, lambda: setattr(raft, "reclaim", None), lambda: 0)
    assert (handoff.lease_us, handoff.heartbeat_us) == (SHORT.lease_ms * 1000, SHORT.heartbeat_ms * 1000)
    restart(world, followers, LONG)
    assert raft.reclaim is None
