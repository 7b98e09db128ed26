"""A connection that stays open keeps all of its state, at a follower and behind both kinds of router."""

import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.settlement.refusals import AT_REPLICA, NOT_SERVING
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.model import connection_commands
from azimuth.cluster.sim.model import data as model_data
from azimuth.cluster.sim.model.commands import COMMAND_TABLE
from azimuth.cluster.sim.model.replies import OK, Refused
from azimuth.cluster.sim.model.scripts import NUMBERED, NUMBERED_DIGEST, SCRIPTS
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of
from tests.router.forwarders import FOLLOWERS, PATHS, ROUTERS, Forwarding, every_forwarder, every_router
from tests.router.router_world import SECOND, RouterClient
from tests.support.node_world import text_code
from tests.support.unbound import leave_connections_unbound

pytestmark = pytest.mark.nightly

SHARDED = ROUTERS[-1]


@pytest.fixture
def engine_saw(monkeypatch):
    """Make the model engine accept the commands about tracking, and return the list of those that it gets,
    each with its engine."""
    seen, others = [], connection_commands.HANDLERS[b"client"]

    def handle(engine, lane, argv):
        if argv[1].lower() not in (b"tracking", b"caching"):
            return others(engine, lane, argv)
        seen.append((engine, b" ".join(argv[1:]).decode()))
        return OK

    monkeypatch.setitem(connection_commands.HANDLERS, b"client", handle)
    monkeypatch.setattr(CommandTable, "_last", None)
    monkeypatch.setitem(model_data.ARITIES, b"client|caching", 3)
    monkeypatch.setitem(model_data.FLAGS, b"client|caching", frozenset())
    subcommands = next(row[-1] for row in COMMAND_TABLE if row[0] == b"client")
    subcommands.append([b"client|caching", 3, [b"noscript"], 0, 0, 0, [b"@connection"], [], [], []])
    yield seen
    subcommands.pop()


def restart_first_shard(setup: Forwarding) -> None:
    nodes = [node for node in setup.world.members if node.startswith(FIRST)]
    for step in (setup.world.crash, setup.world.start):
        for node in nodes:
            step(node)


@every_forwarder
def test_blocking_command_keeps_its_timeout_through_failovers(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client = setup.world, setup.client()
    client.send("BLPOP", setup.key, 3)
    began_us = world.now
    world.run(SECOND // 2)
    setup.fail_over()
    world.run(SECOND // 2)
    setup.crash_primary()
    world.run_until(lambda: bool(client.replies))
    assert client.replies == [None] and (world.now - began_us) // (SECOND // 10) in (29, 30)


@pytest.mark.parametrize("path", PATHS)
def test_blocking_command_of_the_leaders_own_client_keeps_its_timeout(path, monkeypatch):
    setup = Forwarding(f"follower-{path}", monkeypatch)
    world, setup.acceptor = setup.world, setup.world.primary()
    client = setup.client()
    client.send("BLPOP", setup.key, 2)
    began_us = world.now
    world.run(SECOND)
    setup.fail_over()
    world.run_until(lambda: bool(client.replies))
    assert client.replies == [None] and (world.now - began_us) // (SECOND // 10) in (19, 20)


@every_router
@pytest.mark.parametrize("is_in_flight", [False, True], ids=["idle", "in flight"])
def test_scripts_outlive_a_restart_of_all_nodes(kind, is_in_flight, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    call = ("EVALSHA", NUMBERED_DIGEST, 2, key, key + "list", "x")
    assert client.call("EVAL", NUMBERED, *call[2:]) == 1
    assert [client.call(*call) for _ in range(3)] == [2, 3, 4]
    client.replies.clear()
    if not is_in_flight:
        restart_first_shard(setup)
        assert client.call("EXISTS", key) == client.call("EXISTS", key) == 1
    else:
        world.pause(world.primary().id)
    client.send_all(("MULTI",), ("INCR", key + "other"), call, ("EXEC",))
    if is_in_flight:
        world.run(10_000)
        restart_first_shard(setup)
    world.run_until(lambda: len(client.replies) == (4 if is_in_flight else 6))
    assert client.replies[-1] == [1, 5]


@every_router
def test_scripts_outlive_a_restart_of_nodes_that_bind_no_connection(kind, monkeypatch):
    monkeypatch.setattr("azimuth.cluster.forwarder.connection.parse_bound", lambda line: None)
    setup = Forwarding(kind, monkeypatch)
    key, client = setup.key, setup.client()
    arguments = (2, key, key + "list", "x")
    assert client.call("EVAL", NUMBERED, *arguments) == 1
    for count in range(2, 6):  # one of the three nodes becomes the primary for a second time
        restart_first_shard(setup)
        setup.world.run(SECOND)
        assert client.call("EXISTS", key) == 1
        assert client.call("EVALSHA", NUMBERED_DIGEST, *arguments) == count


@every_router
def test_flushed_script_does_not_come_back(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    client.pipeline(("SCRIPT", "LOAD", NUMBERED), ("SCRIPT", "FLUSH"))
    setup.fail_over()
    assert (
        text_code(client.call("EVALSHA", NUMBERED_DIGEST, 2, setup.key, setup.key + "l", "x")) == "NOSCRIPT"
    )


@pytest.fixture
def failing_script(monkeypatch):
    """Return a script that increments its key, if it has one, and then returns its argument as an error."""

    def count_and_fail(call, keys, args):
        for key in keys:
            call([b"INCR", key])
        return Refused(args[0].decode())

    text = b"if KEYS[1] then redis.call('INCR', KEYS[1]) end return redis.error_reply(ARGV[1])"
    monkeypatch.setitem(SCRIPTS, text, count_and_fail)
    monkeypatch.setattr("azimuth.cluster.front.commands.scripts.guarded", lambda text, *_, **__: text)
    return text


def refusals_for(key: str) -> list[str]:
    """Return the texts of all errors after which a router sends a command for `key` again."""
    whole = [error[1:-2].decode() for error in (*NOT_SERVING, AT_REPLICA)]
    return [f"MOVED {key_slot(key.encode())} 127.0.0.1:7001", *whole]


OTHER_ERRORS = ["LOADING The shard has no serving primary", "TRYAGAIN later", "CLUSTERDOWN of my own"]


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("is_bound", [True, False], ids=["bound", "unbound"])
def test_script_that_returns_a_refusal_runs_once_behind_a_router_with_shards(
    path, is_bound, failing_script, monkeypatch
):
    if not is_bound:
        leave_connections_unbound(monkeypatch)
    setup = Forwarding(f"sharded_router-{path}", monkeypatch)
    client, direct, refusals = (
        setup.client(),
        setup.world.client(setup.world.primary()),
        refusals_for(setup.key),
    )
    for error in [*refusals, *OTHER_ERRORS]:
        expected = f"ERR {error}" if error in refusals else error
        for _ in range(3):  # the later calls take the node's native path
            assert str(client.call("EVAL", failing_script, 1, setup.key, error)) == expected
        assert str(direct.call("EVAL", failing_script, 1, setup.key, error)) == error
        assert (client.call("GET", setup.key), client.call("DEL", setup.key)) == (b"4", 1)


@pytest.mark.parametrize("kind", [*FOLLOWERS, *ROUTERS[:-1]])
def test_script_that_returns_a_refusal_runs_once_in_a_plain_cluster(kind, failing_script, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client, errors = setup.client(), [*refusals_for(setup.key), *OTHER_ERRORS] * 2
    assert [str(client.call("EVAL", failing_script, 1, setup.key, error)) for error in errors] == errors
    assert client.call("GET", setup.key) == b"%d" % len(errors)


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_script_that_returns_busy_runs_once_although_the_engine_then_is_busy(
    kind, failing_script, monkeypatch
):
    setup, busy = Forwarding(kind, monkeypatch), "BUSY Valkey is busy running a script."
    world, client, call = setup.world, setup.client(), ("EVAL", failing_script, 1, setup.key, busy)
    assert [str(client.call(*call)) for _ in range(2)] == [busy] * 2
    client.replies.clear()
    setup.delay_replies(60 * SECOND)
    with monkeypatch.context() as during_other_script:
        during_other_script.setattr(world.primary().engine, "role", lambda: Refused(busy))
        client.send(*call)
        world.run(20_000)
    assert world.client(world.primary()).call("GET", setup.key) == b"3" and not client.replies
    setup.crash_primary()
    world.run_until(lambda: bool(client.replies) or client.closed)
    assert (list(map(str, client.replies)), client.call("GET", setup.key)) == ([busy], b"3")


@every_forwarder
def test_unwatch_reaches_the_node_although_an_earlier_watch_was_lost(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    key, client = setup.key, setup.client()
    client.call("WATCH", key + "first")
    setup.fail_over()
    assert client.pipeline(("WATCH", key), ("UNWATCH",)) == [b"OK", b"OK"]
    assert setup.client().call("SET", key, 1) == b"OK"
    assert client.pipeline(("MULTI",), ("INCR", key), ("EXEC",))[-1] == [2]


@every_forwarder
def test_write_is_settled_while_tracking_is_being_restored(kind, engine_saw, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client = setup.world, setup.client()
    client.pipeline(("HELLO", 3), ("CLIENT", "TRACKING", "ON"))
    setup.fail_over()
    client.replies.clear()
    handle = connection_commands.HANDLERS[b"client"]

    def lose_reply_to_setting(engine, lane, argv):
        if argv[1].lower() == b"tracking":
            setup.delay_replies(60 * SECOND)
        return handle(engine, lane, argv)

    with monkeypatch.context() as lossy:
        lossy.setitem(connection_commands.HANDLERS, b"client", lose_reply_to_setting)
        client.send("INCR", setup.key)
        world.run(20_000)
    assert not client.replies
    setup.crash_primary()
    world.run_until(lambda: 1 in client.replies or client.closed)
    assert not client.closed and setup.client().call("GET", setup.key) == b"1"


@every_forwarder
def test_redirected_tracking_survives_hello(kind, engine_saw, monkeypatch):
    if kind == SHARDED:
        assert "without REDIRECT" in str(Forwarding(kind, monkeypatch).client().call(*redirect_to(1)))
        return
    setup = Forwarding(kind, monkeypatch)
    listener, reader = setup.client(), setup.client()
    assert reader.call(*redirect_to(listener.call("CLIENT", "ID"))) == b"OK"
    assert reader.pipeline(("HELLO", 3), ("GET", setup.key))[1:] == [None]
    assert reader.raw.endswith(b"_\r\n") and len(engine_saw) == 1


def redirect_to(number: int) -> tuple:
    return "CLIENT", "TRACKING", "ON", "REDIRECT", number


def test_caching_applies_to_the_next_command_on_any_shard_and_to_no_other(engine_saw, monkeypatch):
    setup = Forwarding(SHARDED, monkeypatch)
    world, client = setup.world, RouterClient(setup.world, setup.acceptor)
    client.pipeline(("HELLO", 3), ("CLIENT", "TRACKING", "ON", "OPTOUT"))
    caching, far = ("CLIENT", "CACHING", "NO"), key_of(world, SECOND_SHARD)
    assert client.pipeline(caching, ("GET", far)) == [b"OK", None]
    second_shard = world.primary(SECOND_SHARD).engine
    assert engine_saw[-1][1] == "CACHING NO" and engine_saw[-1][0] is second_shard
    del engine_saw[:]
    assert client.call("GET", setup.key) is None and engine_saw == []
