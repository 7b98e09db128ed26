"""A planned failover with many blocked clients, up to the connection limit."""

from dataclasses import replace

import pytest

from azimuth.cluster.front.lanes.lane_queue import CONNECTING_MAX
from azimuth.cluster.node.clients.unblock_queue import BATCH_CLIENTS_MAX
from tests.support.node_world import Client, FrontLane, Member, World, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
CLIENTS = 300


class PlainWorld(World):
    plain = True


def block(world: World, members: list[Member], *, shares_key: bool = True) -> list[Client]:
    """Block CLIENTS clients, which leaves two free connections on the primary."""
    world.converge()
    for member in world.members.values():
        member.node.settings = replace(member.node.settings, sessions_max=CLIENTS + 2)
    clients = [world.client(members[n % len(members)], f"127.0.0.1:{n}") for n in range(CLIENTS)]
    for number, client in enumerate(clients):
        client.send("BLPOP", "queue" if shares_key else f"queue{number}", 0)
    world.run(SECOND)
    return clients


def slow_down(member: Member, delay_us: int) -> None:
    """Delay everything that the member's engine does by `delay_us`."""
    member.engine._defer = lambda act: member.host.after(delay_us, act)


def test_slow_unblocking_times_out_neither_the_failover_nor_the_clients() -> None:
    world = World()
    primary = world.primary()
    clients = block(world, [primary])
    slow_down(primary, 200_000)
    primary.node.transfer(None)
    assert len(primary.node.clients._unblock_queue._queue) == CLIENTS - BATCH_CLIENTS_MAX
    assert world.client(primary).call("INCR", "n") == 1, "other commands are served meanwhile"
    world.primary(but=primary.id)
    world.run(SECOND)
    assert [text_code(reply) for client in clients for reply in client.replies] == ["MOVED"] * CLIENTS


@pytest.fixture(autouse=True)
def loopback_links(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(FrontLane, "_look", lambda lane: None)  # no node crashes here, and polling is slow
    monkeypatch.setattr("azimuth.cluster.front.clients.connection_limit.is_loopback", lambda host: True)


def test_blocked_clients_of_a_plain_cluster_follow_the_leader_at_the_connection_limit() -> None:
    world = PlainWorld()
    primary = world.primary()
    clients = block(world, list(world.members.values()))
    for _ in range(3):
        primary.node.transfer(None)
        primary = world.primary(but=primary.id)
        world.run(2 * SECOND)
        for member in world.members.values():
            assert len(member.node.clients.sessions) == (CLIENTS if member is primary else CLIENTS // 3)
    assert world.client(primary).call("RPUSH", "queue", *range(CLIENTS)) == CLIENTS
    world.run(SECOND)
    assert sorted(int(reply[1]) for client in clients for reply in client.replies) == list(range(CLIENTS))
    assert not any(client.closed for client in clients)


def test_blocking_commands_wait_their_turn_for_a_slow_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    world = PlainWorld()
    primary = world.primary()
    follower = next(member for member in world.members.values() if member is not primary)

    def write(lane: FrontLane, data: bytes) -> None:
        lane._to.host.after(3 * SECOND // 2, lambda: lane._arrive(data))

    monkeypatch.setattr(FrontLane, "write", write)
    monkeypatch.setattr("azimuth.cluster.front.lanes.lane_queue.CONNECT_TIMEOUT_US", 5 * SECOND)
    clients = block(world, [follower], shares_key=False)  # pops of one key also wait for each other
    assert sum(client.session.engine_links for client in clients) == CONNECTING_MAX
    world.run(4 * SECOND)
    assert sum(client.session.only_blocks for client in clients) == 3 * CONNECTING_MAX
    assert not any(client.replies for client in clients)


def test_write_at_a_slow_former_leader_is_not_left_in_doubt() -> None:
    world = PlainWorld()
    primary = world.primary()
    world.converge()
    second, third = (member for member in world.members.values() if member is not primary)
    client = world.client(third)
    client.call("GET", "n")
    lane = client.session.lanes.dedicated._lane
    lane.write = lambda data: primary.host.after(2 * SECOND, lambda: lane._arrive(data))
    client.send("INCR", "n")
    primary.node.transfer(second.id)
    world.run(3 * SECOND)
    assert client.replies == [None, 1] and not client.closed
