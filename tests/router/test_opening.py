"""A forwarder begins a client's connection with one command, unless the primary is too old for that."""

import pytest

from azimuth.cluster.access.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.front.session.dispatcher import Dispatcher
from tests.node.sharded_world import FIRST, key_of
from tests.router.forwarders import Forwarding, every_forwarder, every_router
from tests.router.router_world import (
    SECOND,
    RouterClient,
    WorldRouter,
    paused,
    set_passwords,
    unreplicated_world,
)
from tests.support.node_world import text_code

CLIENT = f"router-token +{ROUTER_CLIENT_IDS[0]} 10.0.0.1:5 worker  "
KEY = "k" * 16
SINGLE_COMMANDS = [b"AZIMUTH.EXPECT", b"AZIMUTH.CLIENT", b"AZIMUTH.SESSION"]


@every_forwarder
@pytest.mark.parametrize("case", ["short_name", "long_name"])
def test_connection_begins_with_one_command_if_the_primary_accepts_it(kind, case, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    client, name = (
        RouterClient(cluster.world, cluster.acceptor),
        b"n" * (20_000 if case == "long_name" else 5),
    )
    assert client.call("CLIENT", "SETNAME", name) == b"OK"
    commands, on_parsed = {}, Dispatcher.on_parsed

    def record(dispatcher, command):
        commands.setdefault(dispatcher._client, []).append(command.args[0])
        on_parsed(dispatcher, command)

    monkeypatch.setattr(Dispatcher, "on_parsed", record)
    assert client.call("INCR", cluster.key) == 1
    (link,) = (one for one in cluster.world.primary().node.clients.sessions.values() if one.name == name)
    handshake = [word for word in commands[link] if word.startswith(b"AZIMUTH.")]
    assert handshake == ([b"AZIMUTH.OPEN"] if case == "short_name" else SINGLE_COMMANDS)
    assert link.pipeline.binding is not None


def test_node_runs_no_command_behind_a_failed_opening():
    world = unreplicated_world()
    primary = world.primary()
    node = primary.node.clients.server_state.identity.words
    failures = [
        ("WRONGNODE", [*node[:2], "other", CLIENT, KEY]),
        ("ERR", []),
        ("ERR", [*node, CLIENT + " more", KEY]),
        ("ERR", [*node, CLIENT, KEY, "FLUSHALL"]),
        ("ERR", [*node, CLIENT.replace("router-", "guessed-"), KEY]),
        ("WRONGPASS", [*node, CLIENT, KEY, "AUTH", "nobody", "secret"]),
        ("ERR", [*node, CLIENT, "short"]),
    ]
    for code, args in failures:
        client = RouterClient(world, primary)
        client.send_all(("AZIMUTH.OPEN", *args), ("PING",))
        world.run_until(lambda client=client: client.closed)
        assert [text_code(reply) for reply in client.replies] == [code]
        client.hang_up()
    bound, pong = RouterClient(world, primary).pipeline(("AZIMUTH.OPEN", *node, CLIENT, KEY), ("PING",))
    assert bound.startswith(b"bound ") and pong == b"PONG"


# -- a client's first login ----------------------------------------------------------------------------------

LOGIN = ("AUTH", "app", "secret")
_POLLS = (b"AZIMUTH.ROUTES", b"AZIMUTH.EXPECT")


def with_users(world, acceptor) -> None:
    """Create users, and let a router learn the cluster again with a login that no test repeats."""
    set_passwords(world, app="secret", reader="other", caller="third")
    assert RouterClient(world, acceptor).call("AUTH", "caller", "third") == b"OK"
    world.run(SECOND // 2)


def record_commands(world, monkeypatch) -> list[bytes]:
    """Return the list that gets the name of each command that the first shard's primary handles in Python,
    except polls."""
    names, on_parsed, primary = [], Dispatcher.on_parsed, world.primary().node.clients

    def record(dispatcher, command):
        if dispatcher._host is primary and command.args[0] not in _POLLS:
            names.append(command.args[0])
        on_parsed(dispatcher, command)

    monkeypatch.setattr(Dispatcher, "on_parsed", record)
    return names


def streams_of(world, user: str) -> list:
    return [
        one for one in world.primary().node.clients.sessions.values() if one.farewell and one.user == user
    ]


@pytest.fixture
def routed():
    world = unreplicated_world()
    with_users(world, router := WorldRouter(world))
    return router


@every_forwarder
def test_first_login_and_the_opening_cost_the_primary_one_command(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world = cluster.world
    with_users(world, cluster.acceptor)
    names = record_commands(world, monkeypatch)
    for login, further in ((LOGIN, []), (("HELLO", 3, *LOGIN), [b"HELLO"])):
        client = RouterClient(world, cluster.acceptor)
        assert not text_code(client.call(*login))
        world.run(SECOND // 2)  # in which a missing ticket would be requested
        assert client.call("GET", cluster.key) is None
        assert client.raw.endswith(b"_\r\n" if further else b"$-1\r\n")
        assert [name for name in names if name != b"GET"] == [b"AZIMUTH.OPEN", *further]
        assert world.primary().node.tickets.presented_by(streams_of(world, "app")[-1]) is not None
        names.clear()


@every_router
def test_link_of_a_login_gets_the_clients_later_state_and_outlasts_its_password(kind, monkeypatch):
    cluster = Forwarding(kind, monkeypatch)
    world = cluster.world
    with_users(world, cluster.acceptor)
    client = RouterClient(world, cluster.acceptor)
    handshake = ("HELLO", 2, *LOGIN, "SETNAME", "worker"), ("CLIENT", "SETINFO", "LIB-NAME", "lib")
    assert client.pipeline(*handshake, ("INCR", cluster.key))[1:] == [b"OK", 1]
    assert [(one.name, one.library[b"lib-name"]) for one in streams_of(world, "app")] == [(b"worker", b"lib")]
    set_passwords(world, app="new")
    cluster.fail_over()
    assert client.call("INCR", cluster.key) == 2


def test_wrong_password_is_counted_once_and_later_logins_get_the_separate_check(routed, monkeypatch):
    world, client = routed.world, routed.client()
    names, users = record_commands(world, monkeypatch), world.primary().node.users
    refused = users.logins_refused
    client.send_all(("AUTH", "app", "wrong"), ("AUTH", "app", "worse"), LOGIN)
    client.connection.end_of_input()
    world.run_until(lambda: client.closed)
    assert [text_code(reply) or reply for reply in client.replies] == ["WRONGPASS", "WRONGPASS", b"OK"]
    assert names == [b"AZIMUTH.OPEN", *[b"AZIMUTH.CONFIRM", b"AZIMUTH.LOGIN"] * 2]
    assert users.logins_refused == refused + 2


def test_link_is_closed_if_the_hello_with_its_login_fails(routed):
    world, key = routed.world, key_of(routed.world, FIRST)
    set_passwords(world, app="secret", caller="third", default="")
    client = routed.client()
    assert text_code(client.call("HELLO", 4, *LOGIN)) == "NOPROTO"
    world.run(SECOND // 10)
    assert not streams_of(world, "app")
    assert client.call("INCR", key) == 1 and len(streams_of(world, "default")) == 1


def test_name_in_hello_needs_no_permission(routed):
    login = "HELLO", 3, "AUTH", "reader", "other", "SETNAME", "worker"
    assert routed.client().pipeline(login, ("GET", key_of(routed.world, FIRST)))[1] is None
    assert [one.name for one in streams_of(routed.world, "reader")] == [b"worker"]


def test_another_node_checks_the_login_if_the_opening_gets_no_answer(routed):
    with paused(routed.world, FIRST):
        client, gone = routed.client(), routed.client()
        gone.send(*LOGIN)
        routed.world.run(SECOND // 10)
        gone.hang_up()
        assert client.call(*LOGIN) == b"OK"
    assert client.call("INCR", key_of(routed.world, FIRST)) == 1
    routed.world.run(SECOND // 10)
    assert len(streams_of(routed.world, "app")) == 1


def test_password_that_is_too_long_for_a_node_is_refused(routed):
    set_passwords(routed.world, app="secret", caller="third", default="")  # which allows long arguments
    client = routed.client()
    assert text_code(client.call("AUTH", "app", "x" * 20_000)) == "WRONGPASS"
    assert client.call(*LOGIN) == b"OK"
