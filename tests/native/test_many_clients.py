"""Work for many clients takes several turns of the event loop, and other clients are served meanwhile."""

from dataclasses import replace
from itertools import pairwise

import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access
from azimuth.cluster.front.clients.work_budget import TURN_WORK
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.scenario.workloads.users import ACCESS, PASSWORD, READER, WRITER
from tests.native.native_world import NativePlainWorld, NativeWorld, pipeline

pytestmark = [pytest.mark.ci, pytest.mark.skipif(native.core is None, reason="the native path is not built")]

CLIENTS = 300
CALL_US = 500
SECOND = 1_000_000
OTHER = "other"
ALL_RIGHTS = Access(1, {name: replace(ACCESS.users[WRITER], name=name) for name in (WRITER, OTHER)})


def slow_down(monkeypatch, world, owner, method: str) -> list[object]:
    """Let each call of a method take time, as on a real machine. Returns the growing list of its results."""
    results, original = [], getattr(owner, method)

    def call_slowly(*arguments):
        world.now += CALL_US
        results.append(original(*arguments))
        return results[-1]

    monkeypatch.setattr(owner, method, call_slowly)
    return results


def connect(world, *command, address="test:1"):
    clients = []
    for _ in range(CLIENTS):
        clients.append(world.client(world.primary(), address))
        clients[-1].call(*command)
    return clients


def test_other_clients_are_served_while_many_clients_are_killed(monkeypatch):
    world = NativeWorld()
    clients = connect(world, "CLIENT", "SETNAME", "old")
    killer, other = world.client(world.primary()), world.client(world.primary())
    opened = slow_down(monkeypatch, world, world.primary().node.clients, "_add_session")
    killer.send("CLIENT", "KILL", "NAME", "old")
    world.run_until(lambda: len(opened) > 2)
    assert other.call("CLIENT", "ID") > 0 and len(opened) < CLIENTS - 2
    world.run_until(lambda: all(one.closed for one in clients))
    assert killer.replies == [CLIENTS] and not other.closed


def test_network_rule_disconnects_many_clients_over_several_turns(monkeypatch):
    world = NativeWorld()
    clients, node = connect(world, "PING", address="10.0.0.1:1"), world.primary().node
    other = world.client(world.primary(), "10.0.0.2:1")
    opened = slow_down(monkeypatch, world, node.clients, "_add_session")
    node.clients.disconnect_hosts(lambda host: host == "10.0.0.1")
    assert len(opened) < CLIENTS // 4
    world.run_until(lambda: all(one.closed for one in clients))
    assert other.call("PING") == b"PONG"


@pytest.mark.parametrize("deletes_user", [True, False], ids=["deleted user", "first users"])
def test_clients_that_lose_access_run_no_command_while_they_wait_to_be_disconnected(
    monkeypatch, deletes_user
):
    world = NativeWorld()
    node = world.primary().node
    if deletes_user:
        node.user_log.propose(ACCESS)
        world.run(SECOND)
    clients = connect(world, *(("AUTH", WRITER, PASSWORD) if deletes_user else ("PING",)))
    opened = slow_down(monkeypatch, world, node.clients, "_add_session")
    node.user_log.propose(Access(2, {READER: ACCESS.users[READER]}))
    world.run_until(lambda: bool(opened))
    assert len(opened) < CLIENTS // 4
    world.run_until(lambda: node.users.lanes_open)
    assert clients[-1].connection.session is None
    pipeline(clients[-1], "SET k v")
    world.run_until(lambda: all(one.closed for one in clients))
    assert not clients[-1].replies
    reader = world.client(world.primary())
    assert reader.call("AUTH", READER, PASSWORD) == b"OK" and reader.call("GET", "k") is None
    assert not node.clients.native_policy().holds_commands


def test_client_overtakes_those_that_need_a_link_after_a_failover(monkeypatch):
    world = NativePlainWorld()
    former = world.primary()
    *clients, other = connect(world, "CLIENT", "ID")
    former.node.transfer(None)
    world.run(SECOND)
    links = slow_down(monkeypatch, world, former.node.clients.forwarder, "open_link")
    for number, client in enumerate(clients):
        pipeline(client, f"INCR {number}")
    assert other.call("CLIENT", "ID") > 0 and len(links) < CLIENTS // 2
    world.run_until(lambda: all(one.replies for one in clients))
    assert all(one.replies == [1] for one in clients)


def kill_or_delete(world, how: str) -> None:
    if how == "kill":
        killer = world.client(world.primary())
        killer.call("AUTH", OTHER, PASSWORD)
        killer.send("CLIENT", "KILL", "USER", WRITER)
    else:
        world.primary().node.user_log.propose(Access(2, {OTHER: ALL_RIGHTS.users[OTHER]}))


@pytest.mark.parametrize("how", ["kill", "delete"])
def test_sessions_that_wait_to_be_disconnected_run_no_command_and_get_no_data(monkeypatch, how):
    world = NativeWorld()
    node = world.primary().node
    node.user_log.propose(ALL_RIGHTS)
    world.run(SECOND)
    clients = connect(world, "AUTH", WRITER, PASSWORD)
    for client in clients:
        client.call("CLIENT", "ID")
    *_, writer, blocked, subscriber = clients
    other = world.client(world.primary())
    other.call("AUTH", OTHER, PASSWORD)
    subscriber.call("SUBSCRIBE", "news")
    blocked.send("BLPOP", "list", "0")
    world.run(SECOND // 10)
    subscriber.replies.clear()
    session = subscriber.connection.session
    closed = slow_down(monkeypatch, world, Output, "close")
    kill_or_delete(world, how)
    world.run_until(lambda: bool(closed))
    assert len(closed) < CLIENTS // 4
    pipeline(writer, "SET k v")
    pipeline(other, "RPUSH list element")
    session.subscriber.on_messages(encode_command([b"message", b"news", b"from another shard"]))
    world.run_until(lambda: all(one.closed for one in clients) and bool(other.replies))
    assert not (writer.replies or subscriber.replies) and [b"list", b"element"] not in blocked.replies
    other.replies.clear()
    assert other.call("GET", "k") is None and other.call("LLEN", "list") == 1
    assert not node.clients.native_policy().holds_commands


def test_former_primary_disconnects_clients_with_lost_replies_over_several_turns(monkeypatch):
    world = NativePlainWorld()
    (writer, *clients), node = connect(world, "GET", "k"), world.primary().node
    opened = slow_down(monkeypatch, world, node.clients, "_add_session")
    world.isolate(node.node_id)
    pipeline(writer, "SET k v")  # the reads wait for its commit
    for client in clients:
        pipeline(client, "GET k")
    world.run_until(lambda: not node.is_primary)
    assert 0 < len(opened) < CLIENTS // 4
    pipeline(clients[-1], "PING")
    world.run_until(lambda: all(one.closed for one in clients))
    assert not any(one.replies for one in clients)


def test_slow_events_of_connected_clients_are_taken_in_smaller_batches(monkeypatch):
    world = NativeWorld()
    clients, node = connect(world, "GET", "k"), world.primary().node
    slow_down(monkeypatch, world, node.clients, "_add_session")
    batches = slow_down(monkeypatch, world, type(node.clients.native_path.core), "take_events")
    for client in clients:
        pipeline(client, "CLIENT ID")
    world.run_until(lambda: all(one.replies for one in clients))
    _first, *later = filter(None, map(len, batches))
    assert 1 < max(later) <= TURN_WORK // CALL_US


def test_confirmed_logins_get_their_tickets_over_several_turns(monkeypatch):
    world = NativePlainWorld()
    world.primary().node.user_log.propose(ACCESS)
    world.run(SECOND)
    follower = world.followers()[0]
    granted = slow_down(monkeypatch, world, follower.node.tickets, "_grant_if_accepted")
    clients = [world.client(follower) for _ in range(CLIENTS)]
    for client in clients:
        client.send("AUTH", WRITER, PASSWORD)
    counts = [0]
    world.run_until(lambda: counts.append(len(granted)) or len(granted) == CLIENTS)
    assert max(after - before for before, after in pairwise(counts)) < CLIENTS // 4
    assert not follower.node.tickets.are_pending
