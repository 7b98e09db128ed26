"""Regression tests for a shard with impaired members: engines that are loading, slow disks, a late successor.
Whole nodes on virtual time."""

from collections.abc import Callable, Sequence

import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.node.clients.manager import PARKED_BYTES_MAX
from azimuth.cluster.node.transfers import UNWRITTEN_BYTES_MAX
from azimuth.cluster.raft.messages import Entry, HardState
from azimuth.cluster.shard.replica import DRAIN_LIMIT_US
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import NodeId
from tests.support.node_world import Member, World

pytestmark = pytest.mark.nightly

SECOND = 1_000_000


def led_by(world: World, node: str) -> Member:
    """Make `node` the primary of its shard, and return it."""
    primary = world.primary()
    world.converge()
    if primary.id != node:
        primary.node.transfer(NodeId(node))
        primary = world.primary(but=primary.id)
        world.converge()
    assert primary.id == node
    return primary


def lose_engine(member: Member) -> None:
    """Kill the member's engine and keep it from booting, as if it had much data to load."""
    member.engine.boot = lambda: None  # type: ignore[method-assign]
    member.engine.kill()
    member.node.on_died("by the test")


@pytest.mark.parametrize("dead", ["0001-002", "0001-003"])
def test_the_only_member_that_can_serve_becomes_leader(dead: str) -> None:
    world = World(seed=3)
    primary = led_by(world, "0001-001")
    lose_engine(primary)
    lose_engine(world.members[NodeId(dead)])
    assert world.primary(within_us=5 * SECOND).id not in ("0001-001", dead)


def test_uncommitted_effects_are_bounded() -> None:
    world = World(seed=5)
    primary = world.primary()
    world.converge()
    world.slow_disks = {member for member in world.members if member != primary.id}
    clients = [world.client(primary) for _ in range(3)]
    for number in range(1_000):
        for client in clients:
            client.send("SET", f"k{number % 3}", b"v" * (32 << 10))
        if number % 10 == 0:
            world.run(1_000)
    replica = primary.node.replica
    assert replica.batcher.tapped - replica.stream.offset < PARKED_BYTES_MAX + (8 << 20)


def test_users_change_while_another_shard_hands_over() -> None:
    world = World(seed=4, shards=2)
    first, second = world.primary("0001"), world.primary("0002")
    world.run(SECOND)
    silent = next(one for one in world.members.values() if one.id.startswith("0002") and one is not second)
    world.pause(silent.id)
    second.node.transfer(silent.id)
    world.run_until(lambda: second.node.raft.transferring_to is not None)
    first.node.user_log.propose(Access(1, {"default": User("default", "~* &* +@all")}))
    world.run(SECOND)
    world.resume(silent.id)
    world.run_until(lambda: world.primary("0002").node.users.access.version == 1)


def test_a_member_that_cannot_write_its_log_lets_another_lead() -> None:
    world = World(seed=6)
    primary = world.primary()
    world.converge()
    primary.node.host.persist = lambda *written: None  # type: ignore[method-assign]
    client = world.client(primary)
    for _ in range(200):
        reply = client.call("SET", "k", b"v" * (1 << 20))
        if reply != b"OK":
            break
        world.run(SECOND // 10)
    assert str(reply).startswith("MOVED ")
    log_bytes = primary.node.raft.memory_bytes
    assert log_bytes < 2 * (UNWRITTEN_BYTES_MAX + primary.node.settings.raft.cache_bytes_max)


def test_a_drain_that_ends_late_leaves_no_client_in_doubt() -> None:
    """The successor has been asked to take over, but is elected only after the drain's time limit."""
    world = World(seed=9)
    primary = world.primary()
    world.converge()
    target = next(member for member in world.members.values() if member is not primary)
    host = target.host

    def persist(state: HardState | None, entries: Sequence[Entry], on_durable: Callable[[], None]) -> None:
        target.disk.append((state, list(entries), on_durable))
        host.after(30_000, host._sync)  # type: ignore[attr-defined]

    host.persist = persist  # type: ignore[method-assign, assignment]
    client = world.client(primary)
    assert client.call("SET", "a", "1") == b"OK"
    world.run(SECOND // 5)
    limit_us = world.now + DRAIN_LIMIT_US
    lanes_busy = primary.node.lanes_busy
    primary.node.lanes_busy = lambda: world.now < limit_us - 20_000 or lanes_busy()  # type: ignore[method-assign]
    primary.node.transfer(target.id)
    world.run(DRAIN_LIMIT_US - SECOND // 2)
    client.send("INCR", "n")
    world.run(2 * SECOND)
    assert str(client.replies[-1]).startswith("MOVED ")
    assert target.node.replica.serving is Serving.PRIMARY


def test_a_failover_without_a_target_goes_to_a_member_that_answers() -> None:
    world = World(seed=2)
    primary = led_by(world, "0001-001")
    world.crash(NodeId("0001-002"))
    world.run(SECOND)
    assert primary.node.transfer(None) == "0001-003"
