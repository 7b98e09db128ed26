"""With an engine that accepts more arguments than Azimuth knows, no node or router drops one of them."""

import pytest

from azimuth.cluster.front.commands.tracking_redirect import redirect_at
from azimuth.cluster.front.native.commands import native_commands
from azimuth.cluster.front.native.core import Kind
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.known_arities import KNOWN_ARITIES
from azimuth.cluster.sim.model import engine
from tests.router.forwarders import FOLLOWERS, PATHS, ROUTERS, Forwarding

PRIMARIES = [f"primary-{path}" for path in PATHS]


def with_open_arity(entry):
    """Return an entry of COMMAND that accepts any number of further arguments."""
    arity = -abs(entry[1]) if entry[0].decode() in KNOWN_ARITIES else entry[1]
    return [entry[0], arity, *entry[2:9], [with_open_arity(each) for each in entry[9]]]


@pytest.fixture(params=[*PRIMARIES, *FOLLOWERS, *ROUTERS])
def cluster(request, monkeypatch):
    monkeypatch.setattr(engine, "COMMAND_TABLE", [with_open_arity(each) for each in engine.COMMAND_TABLE])
    cluster = Forwarding(request.param.replace("primary", "follower"), monkeypatch)
    if request.param in PRIMARIES:
        cluster.acceptor = cluster.world.primary()
    return cluster


def test_exec_with_a_condition_is_refused_and_ends_the_transaction(cluster):
    key, other = cluster.key, cluster.client()
    commands = [("WATCH", key), ("MULTI",), ("INCR", key), ("EXEC", "IFEQ", key, "bob")]
    for begin in (0, 1):
        for is_pipelined in (False, True):
            client, sent = cluster.client(), commands[begin:]
            *_, reply = client.pipeline(*sent) if is_pipelined else [client.call(*each) for each in sent]
            assert str(reply).startswith("EXECABORT Transaction discarded because of: 'exec' with conditions")
            assert client.call("GET", key) is None
            assert other.call("SET", key, 5) == b"OK"  # the key is no longer watched
            assert client.pipeline(("MULTI",), ("DEL", key), ("EXEC",)) == [b"OK", b"QUEUED", [1]]


def test_further_argument_is_refused(cluster):
    specs = cluster.world.primary().node.clients.table.all_specs()
    names = [spec.full_name for spec in specs if spec.known_arity and spec.name != "exec"]
    assert {"multi", "discard", "unwatch", "select", "client|setname", "dbsize"} <= set(names)
    for name in names:
        words, client = name.split("|"), cluster.client()
        words += ["0"] * (KNOWN_ARITIES[name] - len(words))
        assert f"'{name}' with these arguments is refused" in str(client.call(*words, "NEW"))
        client.hang_up()


def test_exec_stays_on_the_native_path_if_the_engine_reports_keys_for_its_conditions():
    keys = [b"begin_search", [b"type", b"keyword", b"spec", [b"keyword", b"IFEQ", b"startfrom", 1]]]
    keys += [b"find_keys", [b"type", b"range", b"spec", [b"lastkey", 0, b"keystep", 1, b"limit", 0]]]
    table = CommandTable.from_engine([[b"exec", -1, [b"movablekeys"], 0, 0, 0, [], [], [keys], []]])
    (command,) = (each for each in native_commands(table) if each.name == "exec")
    assert (command.kind, command.arity, command.key_specs) == (Kind.EXEC, 1, ())


def test_tracking_prefix_is_not_taken_for_an_option():
    assert redirect_at(b"CLIENT TRACKING ON PREFIX redirect BCAST".split()) == 0
    assert redirect_at(b"CLIENT TRACKING ON BCAST PREFIX redirect REDIRECT 7".split()) == 6


def test_redirect_is_found_although_a_zero_byte_follows_it():
    assert redirect_at(b"CLIENT TRACKING ON redirect\0x 7".split()) == 3
