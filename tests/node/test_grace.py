"""Large work causes no election (cluster/node/grace.py). Whole nodes on virtual time, where copying takes no
time, so the tests pause a node where a real one would be busy."""

from collections.abc import Callable

import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.raft.election_clock import GRACE_US_MAX
from tests.node.elections import BUSY_US, SECOND, holds_no_election
from tests.support.node_world import Client, Member, World

pytestmark = pytest.mark.nightly

PART = bytes(1 << 20)
LARGE = PART * 7


def shard() -> tuple[World, Member, list[Member]]:
    world = World(seed=1)
    primary = world.primary()
    world.converge()
    return world, primary, [member for member in world.members.values() if member is not primary]


def begin_command(client: Client) -> None:
    client.connection.receive(encode_command([b"SET", b"k", LARGE])[:-1])
    client.world.run(0)


def begin_exec(client: Client) -> None:
    client.call("MULTI")
    for _ in range(7):
        client.call("EXISTS", PART)
    client.send("EXEC")
    client.let_node_read()


@pytest.mark.parametrize("begin", [begin_command, begin_exec])
def test_primary_busy_with_a_large_command_stays_leader(begin: Callable[[Client], None]) -> None:
    world, primary, _ = shard()
    begin(world.client(primary))
    assert holds_no_election(world, primary)


@pytest.mark.parametrize("leaves", [False, True])
def test_primary_busy_with_many_clients_stays_leader(leaves: bool) -> None:
    world, primary, _ = shard()
    primary.clients = primary.node.clients  # the native path gives Python only a few clients in each turn
    for client in [world.client(primary) for _ in range(4_000)]:
        if leaves:
            client.hang_up()
        else:
            client.send("CLIENT", "ID")
    world.run(0)
    assert holds_no_election(world, primary)


def test_stalled_primary_without_a_grace_period_is_replaced() -> None:
    world, primary, _ = shard()
    world.client(primary).call("SET", "k", PART)
    assert not holds_no_election(world, primary)


def test_a_primary_waits_for_replicas_that_are_busy() -> None:
    world, _, replicas = shard()
    for replica in replicas:
        replica.node.grace.expect(2 * len(LARGE))
    assert holds_no_election(world, *replicas)


def test_disks_get_more_time_for_a_large_entry() -> None:
    world, primary, _ = shard()
    world.slow_disks = set(world.members)
    assert world.client(primary).call("SET", "k", LARGE) == b"OK"


def test_primary_isolated_during_a_grace_period_loses_its_lease_and_is_replaced() -> None:
    world, primary, _ = shard()
    world.client(primary).call("SET", "k", LARGE)
    world.isolate(primary.id)
    world.client(primary).send("SET", "k", LARGE)
    world.run(BUSY_US)
    assert primary.node.raft.is_leader and not primary.node.raft.lease_valid(world.now)
    world.primary(but=primary.id, within_us=2 * SECOND)
    world.run_until(lambda: not primary.node.raft.is_leader, SECOND)


def test_a_primary_whose_connections_close_gets_no_grace() -> None:
    world, primary, replicas = shard()
    primary.node.grace.expect(64 << 20)
    world.run(10_000)
    world.crash(primary.id)
    for replica in replicas:
        replica.node.raft.end_grace(primary.id)
    world.primary(but=primary.id, within_us=SECOND)


def test_large_commands_do_not_keep_a_primary_whose_disk_hangs() -> None:
    world, primary, replicas = shard()
    primary.host.persist = lambda *_: None
    world.cut.add(frozenset((primary.id, replicas[0].id)))
    world.client(primary).send("SET", "k", "v")
    for _ in range(GRACE_US_MAX // 100_000 + 20):
        primary.node.grace.expect(64 << 20)
        world.run(100_000)
    assert any(replica.node.is_primary for replica in replicas)
