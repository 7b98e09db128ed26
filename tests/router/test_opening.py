"""A forwarder begins a client's connection with one command, unless the primary is too old for that."""

from functools import partial

import pytest

from azimuth.cluster.front.engine.node_tokens import ROUTER_CLIENT_IDS
from azimuth.cluster.front.session.dispatcher import Dispatcher
from azimuth.cluster.node.features import ALL_FEATURES, Feature
from tests.router.forwarders import Forwarding, every_forwarder
from tests.router.router_world import RouterClient, unreplicated_world
from tests.support.node_world import Member, text_code

CLIENT = f"router-token +{ROUTER_CLIENT_IDS[0]} 10.0.0.1:5 worker  "
KEY = "k" * 16
SINGLE_COMMANDS = [b"AZIMUTH.EXPECT", b"AZIMUTH.CLIENT", b"AZIMUTH.SESSION"]


@every_forwarder
@pytest.mark.parametrize("case", ["current", "old_primary", "long_name"])
def test_connection_begins_with_one_command_if_the_primary_accepts_it(kind, case, monkeypatch):
    if case == "old_primary":
        old = partial(Member, features=ALL_FEATURES - {Feature.OPENING})
        monkeypatch.setattr("tests.support.node_world.Member", old)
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
    assert handshake == ([b"AZIMUTH.OPEN"] if case == "current" else SINGLE_COMMANDS)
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
