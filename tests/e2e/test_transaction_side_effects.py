"""Commands that the node runs itself take effect only if their transaction is executed."""

from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from hashlib import sha1

import pytest

from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.e2e.raw import Connection, code
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

PASSWORD = "a-password-of-some-length"
USERS = {"admin": "+@all", "no-set": "+@all -set", "app": "+@all -function -@admin"}
Connect = Callable[..., Connection]


def library(name: str, result: int = 1) -> str:
    return f"#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"


def transaction(connection: Connection, *commands: tuple, end: str = "EXEC") -> object:
    for command in (("MULTI",), *commands):
        connection.call(*command)
    return connection.call(end)


@pytest.fixture(scope="module", params=["plain leader", "plain follower", "two shards"])
def setup(request: pytest.FixtureRequest) -> Iterator[tuple[RunningCluster, str]]:
    """Yield a cluster with users, and the node to connect to. That node serves the keys `{b}…`."""
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        cluster.up(**({"shards": 2} if request.param == "two shards" else {"plain": True}))
        for name, rights in USERS.items():
            words = "user", "create", name, "--access", f"~* &* {rights}", "--password-file", "-"
            done = run_azimuth(cluster.launcher.directory, *words, stdin=PASSWORD)
            assert done.returncode == 0, done.stderr
        node = cluster.primary()
        if request.param == "plain follower":
            node = next(other for other in cluster.launcher.node_ids() if other != node)
        yield cluster, node


@pytest.fixture
def connect(setup: tuple[RunningCluster, str]) -> Iterator[Connect]:
    cluster, default_node = setup
    with ExitStack() as stack:

        def connect(user: str = "admin", node: str = default_node) -> Connection:
            connection = stack.enter_context(closing(Connection(cluster.address(node))))
            wait_until(lambda: connection.call("AUTH", user, PASSWORD) == b"OK", "the node knows the user")
            return connection

        assert connect().call("FUNCTION", "FLUSH") == b"OK"
        yield connect


@pytest.mark.parametrize("failure", ["watch", "permission", "discard"])
def test_transaction_that_is_not_executed_has_no_effect(connect: Connect, failure: str) -> None:
    admin, client = connect(), connect("no-set")
    assert admin.call("FUNCTION", "LOAD", library("kept")) == b"kept"
    script = f"return '{failure}'"
    commands = [
        ("FUNCTION", "DELETE", "kept"),
        ("FUNCTION", "LOAD", library("added")),
        ("SCRIPT", "LOAD", script),
        ("SUBSCRIBE", "news"),
    ]
    if failure == "watch":
        client.call("WATCH", "{b}k")
        admin.call("SET", "{b}k", 1)
        assert transaction(client, *commands) is None
    elif failure == "permission":
        assert code(transaction(client, *commands, ("SET", "{b}k", 1))) == "EXECABORT"
    else:
        assert transaction(client, *commands, end="DISCARD") == b"OK"

    assert [entry[1] for entry in admin.call("FUNCTION", "LIST")] == [b"kept"]
    assert admin.call("PUBSUB", "NUMSUB", "news") == [b"news", 0]
    assert client.call("SCRIPT", "EXISTS", sha1(script.encode()).hexdigest()) == [0]


def test_executed_transaction_loads_a_library_on_every_shard(
    setup: tuple[RunningCluster, str], connect: Connect
) -> None:
    cluster, _ = setup
    load = "FUNCTION", "LOAD", library("added", 7)
    ok, name, repeated, count = transaction(connect(), ("SET", "{b}n", 1), load, load, ("INCR", "{b}n"))
    assert (ok, name, count) == (b"OK", b"added", 2) and "already exists" in str(repeated)
    for shard in cluster.launcher.topology.shards:
        assert connect(node=cluster.primary(shard.id)).call("FCALL", "added", 0) == 7


def test_function_is_called_in_the_transaction_that_loads_it_or_the_transaction_is_refused(
    setup: tuple[RunningCluster, str], connect: Connect
) -> None:
    client = connect()
    reply = transaction(client, ("FUNCTION", "LOAD", library("added", 7)), ("FCALL", "added", 0))
    if len(setup[0].launcher.topology.shards) == 1:
        assert reply == [b"added", 7]
    else:
        assert code(reply) == "EXECABORT" and "before MULTI" in str(reply)
        assert client.call("FUNCTION", "LIST") == []


@pytest.mark.parametrize("command", [("FUNCTION", "LOAD", library("added")), ("ACL", "GETUSER", "admin")])
def test_transaction_does_not_bypass_permissions(connect: Connect, command: tuple) -> None:
    assert code(transaction(connect("app"), command)) == "EXECABORT"
    assert connect().call("FUNCTION", "LIST") == []


def test_script_load_and_flush_apply_in_order(connect: Connect) -> None:
    client = connect()
    before, _, after = transaction(
        client, ("SCRIPT", "LOAD", "return 1"), ("SCRIPT", "FLUSH"), ("SCRIPT", "LOAD", "return 2")
    )
    assert client.call("SCRIPT", "EXISTS", before, after) == [0, 1]


def test_commands_of_the_node_keep_their_place_in_the_reply(connect: Connect) -> None:
    client = connect()
    client.call("HELLO", 3)
    commands = [("ACL", "GETUSER", "nobody"), ("ECHO", "a"), ("SUBSCRIBE", "x"), ("SET", "{b}k", 1)]
    assert transaction(client, *commands) == [None, b"a", [b"subscribe", b"x", 1], b"OK"]
    assert transaction(client, ("UNSUBSCRIBE", "x"), ("GET", "{b}k")) == [[b"unsubscribe", b"x", 0], b"1"]


def test_refused_client_kill_disconnects_nobody(connect: Connect) -> None:
    target = connect()
    assert code(connect("app").call("CLIENT", "KILL", "ID", target.call("CLIENT", "ID"))) == "NOPERM"
    assert target.call("PING") == b"PONG"
