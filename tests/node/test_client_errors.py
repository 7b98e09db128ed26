"""A bug in handling one client ends that connection, and a bug in shared state ends the node."""

from collections.abc import Callable
from importlib import import_module
from pkgutil import walk_packages
from typing import NoReturn

import pytest

from azimuth.cluster.access import authentication as users
from azimuth.cluster.errors import Err
from azimuth.cluster.forwarder.resumption import RESENDS_MAX
from azimuth.cluster.front.clients.client_errors import EVENT, ClientErrors, declared_sharing
from azimuth.cluster.front.commands import config, info
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.session import pubsub
from azimuth.cluster.front.session.sender import Sender
from azimuth.cluster.front.session.timeouts import Timeouts
from azimuth.cluster.node.clients import unblock
from azimuth.cluster.node.clients.client_ids import ClientIds
from azimuth.cluster.node.psync.client import PsyncClient
from azimuth.cluster.types import NullLog
from tests.support.node_world import Member, World, text_code

SECOND = 1_000_000


class BugError(Exception):
    pass


def raise_bug(*args: object, **options: object) -> NoReturn:
    raise BugError("the password is hunter2")


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> World:
    """Return a plain cluster whose nodes contain errors, as real nodes do."""
    world = PlainWorld()
    world.primary()
    world.converge()
    for member in world.members.values():
        errors_of(member).contains = True
    return world


def errors_of(member: Member) -> ClientErrors:
    return member.node.clients.server_state.client_errors


def follower_of(world: World) -> Member:
    return next(member for member in world.members.values() if member is not world.primary())


def answer_role_with(patch: pytest.MonkeyPatch, world: World, answer: Callable[..., object]) -> None:
    for member in world.members.values():
        patch.setitem(member.node.clients._answers, "role", answer)


Break = Callable[[pytest.MonkeyPatch, World], None]
BUGS: dict[str, tuple[Break, tuple[str, ...]]] = {
    "input": (lambda patch, world: answer_role_with(patch, world, raise_bug), ("ROLE",)),
    "reply": (lambda patch, _: patch.setattr(config, "shown", raise_bug), ("CONFIG", "GET", "timeout")),
    "subscription": (lambda patch, _: patch.setattr(pubsub, "_second", raise_bug), ("SUBSCRIBE", "news")),
}


@pytest.mark.parametrize("is_forwarded", [False, True])
@pytest.mark.parametrize("place", BUGS)
def test_bug_closes_only_the_connection_of_its_client(
    world: World, monkeypatch: pytest.MonkeyPatch, place: str, is_forwarded: bool
) -> None:
    member = follower_of(world) if is_forwarded else world.primary()
    client, before, after = (world.client(member) for _ in range(3))
    add_bug, command = BUGS[place]
    add_bug(monkeypatch, world)

    before.send("ECHO", "x")
    before.send("INCR", "n")
    client.send(*command)
    after.send("ECHO", "x")
    after.send("INCR", "n")
    world.run(2 * SECOND)

    is_repeated = is_forwarded and place in ("input", "reply")  # the bug then occurs at the primary
    assert client.closed != is_repeated
    assert [text_code(reply) for reply in client.replies] == ["REFUSED"] * is_forwarded
    assert sorted(one.replies[1] for one in (before, after)) == [1, 2]
    assert sum(errors_of(one).count for one in world.members.values()) == 1 + RESENDS_MAX * is_repeated
    client.hang_up()
    assert before.call("INCR", "n") == 3


def test_bug_in_a_timeout_closes_the_connection(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    client = world.client(world.primary())
    with monkeypatch.context() as patch:
        patch.setattr(Timeouts, "count_second", raise_bug)
        world.run_until(lambda: client.closed)
    assert errors_of(world.primary()).count == 1
    assert world.client(world.primary()).call("INCR", "n") == 1


def test_bug_in_a_command_that_waited_for_a_leader_closes_the_connection(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = world.client(follower_of(world))
    client.send("GET", "k")  # waits for the connection to the leader
    monkeypatch.setattr(client.session.lanes, "switch_to", raise_bug)
    world.run_until(lambda: client.closed)
    assert errors_of(follower_of(world)).count == 1


def test_bug_in_a_command_that_waited_for_a_confirmation_closes_the_connection(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World()
    world.converge()
    errors_of(follower_of(world)).contains = True
    client = world.client(follower_of(world))
    monkeypatch.setattr(Sender, "send", raise_bug)
    client.send("SCRIPT", "FLUSH")
    assert not client.closed
    world.run_until(lambda: client.closed)
    assert errors_of(follower_of(world)).count == 1


def test_bug_in_describing_a_user_closes_the_connection(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = world.client(world.primary())
    monkeypatch.setattr(users, "as_described", raise_bug)
    world.primary().node.users.describe(client.session, [b"ACL", b"GETUSER", b"default"], print)
    world.run_until(lambda: client.closed)
    assert errors_of(world.primary()).count == 1


def test_bug_in_serving_a_follower_closes_its_connection(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = world.client(world.primary())
    monkeypatch.setattr(PsyncClient, "step", raise_bug)
    client.send("PSYNC", "?", -1)
    world.run(SECOND)
    assert client.closed and errors_of(world.primary()).count == 1


def test_bug_in_opening_a_session_refuses_the_connection(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(Timeouts, "__init__", raise_bug)
    with pytest.raises(Err, match="could not be set up"):
        world.client(world.primary())
    assert errors_of(world.primary()).count == 1


def test_bug_in_a_shared_lane_is_fatal(world: World, monkeypatch: pytest.MonkeyPatch) -> None:
    client = world.client(world.primary())
    monkeypatch.setattr(ClientLane, "_set_apart", raise_bug)
    with pytest.raises(BugError):
        client.call("CONFIG", "GET", "timeout")
    assert errors_of(world.primary()).count == 0


def test_bug_in_raft_is_fatal_even_below_a_client_command(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    raft = world.primary().node.raft
    answer_role_with(monkeypatch, world, lambda *_: raft.tick(None, 0))
    with pytest.raises(TypeError):
        world.client(world.primary()).call("ROLE")


def test_bug_in_a_reply_callback_closes_the_connection_of_the_client_that_it_works_for(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = world.client(world.primary())
    monkeypatch.setattr(unblock, "encode_integer", raise_bug)
    client.send("CLIENT", "UNBLOCK", 1)
    world.run_until(lambda: client.closed)


@pytest.mark.parametrize(
    "package",
    [
        f"azimuth.cluster.{name}"
        for name in ("front", "forwarder", "router", "access.router", "access.tickets")
    ],
)
def test_every_module_that_works_for_clients_declares_whether_it_holds_shared_state(package: str) -> None:
    modules = walk_packages(import_module(package).__path__, f"{package}.")
    names = [import_module(it.name).__name__ for it in modules if not it.ispkg and ".process." not in it.name]
    assert names and [name for name in names if declared_sharing(name) is None] == []


@pytest.mark.parametrize("module", ["splitting", "cross_slot", "in_flight", "redirects"])
def test_a_bug_in_routing_one_clients_command_is_not_fatal(module: str) -> None:
    namespace = {"__name__": import_module(f"azimuth.cluster.router.{module}").__name__}
    errors = ClientErrors(NullLog(), contains=True)
    try:
        exec("raise KeyError", namespace)
    except KeyError as error:
        errors.record(error, 1, "")
    assert errors.count == 1


def test_nodes_in_memory_raise_client_errors(monkeypatch: pytest.MonkeyPatch) -> None:
    world = World()
    client = world.client(world.primary())
    answer_role_with(monkeypatch, world, raise_bug)
    with pytest.raises(BugError):
        client.call("ROLE")


def test_log_has_the_stack_trace_but_not_the_message() -> None:
    logged = []

    class Log(NullLog):
        def error(self, event: str, **fields: object) -> None:
            logged.append((event, fields))

    try:
        int("hunter" + str(2))
    except ValueError as error:
        ClientErrors(Log(), contains=True).record(error, 7, "10.0.0.1:5")

    ((event, fields),) = logged
    assert (event, fields["client"], fields["address"]) == (EVENT, 7, "10.0.0.1:5")
    assert __file__ in fields["exception"] and fields["exception"].endswith("ValueError")
    assert "hunter2" not in fields["exception"]


@pytest.mark.parametrize("code", [b"\x9f\x86\xd0", "Ungültige".encode("latin1"), b""])
def test_info_keeps_error_codes_that_are_not_text(code: bytes) -> None:
    body = b"# Errorstats\r\nerrorstat_%b:count=2\r\nerrorstat_ERR:count=1\r\n" % code
    reply = b"$%d\r\n%b\r\n" % (len(body), body)
    rewritten = info.as_node(reply, info.Replication(), {}, {"ERR": 3}, info.Answered())
    assert b"errorstat_%b:count=2\r\n" % code in rewritten
    assert b"errorstat_ERR:count=4\r\n" in rewritten


def test_client_ids_differ_between_nodes_and_between_runs() -> None:
    now_ms = 1_800_000_000_000
    runs = [(1, now_ms), (1, now_ms + 1_000), (2, now_ms), (999, now_ms)]
    sources = [ClientIds(number, lambda at=at: at, ()) for number, at in runs]
    ids = [source.take() for source in sources for _ in range(5_000)]
    assert len(set(ids)) == len(ids)
    assert max(ids) < 2**53


def test_client_ids_skip_those_in_use() -> None:
    ids = ClientIds(None, lambda: 0, {2, 3})
    assert [ids.take(), ids.take()] == [1, 4]


def test_bug_while_closing_a_session_does_not_keep_its_other_state(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    member = world.primary()
    client, other = world.client(member), world.client(member)
    client.call("SUBSCRIBE", "news")
    monkeypatch.setattr(client.session, "close_relays", raise_bug)
    client.hang_up()
    assert errors_of(member).count == 1 and client.session.id not in member.node.clients.sessions
    assert other.call("PUBLISH", "news", "a") == 0
