"""Work for many clients takes several turns of the event loop, and other clients are served meanwhile."""

from dataclasses import replace
from itertools import pairwise

import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access
from azimuth.cluster.front.clients.work_budget import TURN_WORK
from azimuth.cluster.front.native import path
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.native.inline_core import InlineCore
from azimuth.cluster.node.messages.committed_lane import CommittedLane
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


def test_former_primary_closes_the_sockets_of_blocked_clients_over_several_turns(monkeypatch):
    monkeypatch.setattr(path, "CLOSED_SOCKETS_MAX", CLIENTS // 10)
    world = NativeWorld()
    clients, former = connect(world, "PING"), world.primary().node
    for client in clients:
        pipeline(client, "BLPOP list 0")
    core = former.clients.native_path.core
    world.run_until(lambda: core.dedicated_lanes() == CLIENTS)
    world.run(SECOND // 2)
    released = slow_down(monkeypatch, world, InlineCore, "release_socket")
    former.replica.engine.open_lane(len, tuple).write(encode_command([b"RPUSH", b"list", b"uncommitted"]))
    former.raft.step_down_above(former.raft.term)
    world.run_until(lambda: not former.is_primary)
    assert 0 < len(released) < CLIENTS // 4
    world.run_until(lambda: len(released) >= CLIENTS and all(one.replies for one in clients))
    assert all("INDOUBT" in str(one.replies) for one in clients)


def subscribe(world):
    clients = connect(world, "SUBSCRIBE", "news")
    for client in clients:
        client.replies.clear()
    return clients


def test_former_primary_closes_the_lanes_of_subscribers_over_several_turns(monkeypatch):
    world = NativePlainWorld()
    clients, former = subscribe(world), world.primary()
    publisher = world.client(former)
    publisher.call("PUBLISH", "news", "before")
    world.run_until(lambda: all(one.replies for one in clients))
    closed = slow_down(monkeypatch, world, CommittedLane, "close")
    world.isolate(former.node.node_id)
    pipeline(publisher, "PUBLISH news uncommitted")
    world.run_until(lambda: not former.node.is_primary)
    assert 0 < len(closed) < CLIENTS // 4
    world.primary(but=former.node.node_id)
    world.heal()
    world.run_until(lambda: len(closed) >= CLIENTS)
    world.client(world.primary()).call("PUBLISH", "news", "after")
    world.run_until(lambda: all(len(one.replies) > 1 for one in clients))
    assert all([reply[2] for reply in one.replies] == [b"before", b"after"] for one in clients)


def test_subscribers_that_wait_for_their_lanes_to_be_closed_get_no_uncommitted_message(monkeypatch):
    world = NativePlainWorld()
    clients, former = subscribe(world), world.primary()
    world.isolate(former.node.node_id)
    slow_down(monkeypatch, world, CommittedLane, "close")
    engine_lane = former.node.replica.engine.open_lane(lambda data: None, lambda: None)
    engine_lane.write(encode_command([b"PUBLISH", b"news", b"uncommitted"]))
    former.node.raft.step_down_above(former.node.raft.term)
    world.run(SECOND)
    assert not any(one.replies for one in clients)


def change_writer(world, **changes) -> None:
    users = {**ALL_RIGHTS.users, WRITER: replace(ALL_RIGHTS.users[WRITER], **changes)}
    world.primary().node.user_log.propose(Access(2, users))


def test_clients_keep_their_logins_although_they_get_their_sessions_after_a_change_of_password(monkeypatch):
    world = NativePlainWorld()
    former = world.primary().node
    former.user_log.propose(ALL_RIGHTS)
    world.run(SECOND)
    monkeypatch.setattr(former.clients, "sweep", lambda: None)  # it would open the sessions
    clients = connect(world, "AUTH", WRITER, PASSWORD)
    opened = slow_down(monkeypatch, world, former.clients, "_add_session")
    change_writer(world, passwords=("0" * 64,))
    assert 0 < len(opened) < CLIENTS // 4
    world.run_until(lambda: former.users.access.version == 2)
    assert clients[-1].connection.session is None
    former.transfer(None)
    world.run(SECOND)
    assert not former.is_primary and clients[-1].call("INCR", "k") == 1


def test_revoked_right_to_transactions_applies_before_a_client_has_its_session(monkeypatch):
    world = NativeWorld()
    node = world.primary().node
    node.user_log.propose(ALL_RIGHTS)
    world.run(SECOND)
    *_, first, last = connect(world, "AUTH", WRITER, PASSWORD)
    opened = slow_down(monkeypatch, world, node.clients, "_add_session")
    change_writer(world, access="~* +@all -multi")
    world.run_until(lambda: bool(opened))
    assert len(opened) < CLIENTS // 4 and last.connection.session is None
    assert "NOPERM" in str(last.call("MULTI"))
    world.run_until(lambda: not node.clients.native_policy().holds_commands)
    assert first.call("GET", "k") is None and "NOPERM" in str(first.call("MULTI"))
