"""Work for many clients takes several turns of the event loop, and other clients are served meanwhile."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access
from azimuth.cluster.scenario.workloads.users import ACCESS, PASSWORD, READER, WRITER
from tests.native.native_world import NativePlainWorld, NativeWorld, pipeline

pytestmark = [pytest.mark.ci, pytest.mark.skipif(native.core is None, reason="the native path is not built")]

CLIENTS = 300
CALL_US = 500
SECOND = 1_000_000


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
