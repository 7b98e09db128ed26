"""A connection's state and replies on real nodes, in cases that the differential test has found."""

from collections.abc import Iterator
from contextlib import closing
from functools import partial

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.compat.conversations import PASSWORD
from tests.compat.servers import Connection, Pair, a_pair
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture(scope="module", params=["cluster", "plain"])
def pair(request: pytest.FixtureRequest) -> Iterator[Pair]:
    with (
        TemporaryClusters() as clusters,
        a_pair(
            clusters.directory / "c", is_plain=request.param == "plain", is_native=native.core is not None
        ) as made,
    ):
        yield made


def call(connection: Connection, *lines: str) -> list[bytes]:
    return connection.call([tuple(line.encode().split()) for line in lines])


def connect(pair: Pair, role: str) -> closing[Connection]:
    connection = Connection(pair.addresses(role)[1])
    assert call(connection, f"AUTH app {PASSWORD}") == [b"+OK\r\n"]
    return closing(connection)


@pytest.mark.parametrize(
    "change", ["HELLO 3", f"AUTH limited {PASSWORD}", f"HELLO 3 AUTH limited {PASSWORD}"]
)
@pytest.mark.parametrize("is_modified", [False, True])
def test_watch_survives_a_change_of_protocol_or_user(pair: Pair, change: str, is_modified: bool) -> None:
    null = b"_\r\n" if "HELLO" in change else b"$-1\r\n"
    for role in ("primary", "replica") if pair.is_plain else ("primary",):
        with connect(pair, role) as client, connect(pair, "primary") as other:
            call(client, "WATCH {k}s", change)
            if is_modified:
                call(other, "SET {k}s 1")
            reply = call(client, "MULTI", "GET {k}missing", "EXEC")[-1]
            assert reply in (b"_\r\n", b"*-1\r\n") if is_modified else reply == b"*1\r\n" + null


def test_transaction_after_watch_has_the_permissions_of_the_new_user(pair: Pair) -> None:
    for role in ("primary", "replica") if pair.is_plain else ("primary",):
        with connect(pair, role) as client:
            reply = call(
                client,
                "WATCH {k}s",
                f"AUTH reader {PASSWORD}",
                f"AUTH limited {PASSWORD}",
                "MULTI",
                "SET {k}new 1",
                "EXEC",
            )[-1]
            assert reply.startswith(b"-EXECABORT ")


def test_publish_on_a_replica_counts_pattern_subscriptions(pair: Pair) -> None:
    with connect(pair, "replica") as subscriber, connect(pair, "replica") as publisher:
        call(
            subscriber, "SUBSCRIBE news", *(f"PSUBSCRIBE other{n}*" for n in range(40)), "PSUBSCRIBE n[a-f]*"
        )
        assert call(publisher, "PUBLISH news a", "PUBLISH next a", "PUBLISH no a") == [
            b":2\r\n",
            b":1\r\n",
            b":0\r\n",
        ]


def test_script_on_a_replica_may_count_but_cannot_publish_to_only_that_node(pair: Pair) -> None:
    script = b"return redis.call('publish', 'news', 'x')"
    with connect(pair, "replica") as client:
        call(client, "READONLY")
        digest = client.call([(b"SCRIPT", b"LOAD", script)])[0].split()[1]
        commands = [
            (b"EVAL", script, b"0"),
            (b"EVALSHA", digest, b"0"),
            (b"EVAL", b"return redis.call(unpack(ARGV))", b"0", b"PUBLISH", b"news", b"x"),
            (b"EVAL", b"return redis.call(('hsilbup'):reverse(), 'news', 'x')", b"0"),
            (b"EVAL", b"return redis['pcall'](('HSILBUPS'):reverse(), KEYS[1], 'x')", b"1", b"news"),
            (b"EVAL", b"return 0 -- does not publish", b"0"),
            (b"EVAL", b"return redis.call(('tnuocfp'):reverse(), KEYS[1])", b"1", b"visitors"),
            (b"EVAL", b"return select(2, pcall(redis.call, 'PFCOUNT', KEYS[1]))", b"1", b"visitors"),
        ]
        replies = [client.call([command])[0] for command in commands * 2]  # the native path repeats a script
    refused = b":0" if pair.is_plain else b"-READONLY"  # a follower forwards the script to its primary
    assert [reply.split()[0] for reply in replies] == ([refused] * 5 + [b":0"] * 3) * 2


def test_library_error_with_line_breaks_is_one_reply(pair: Pair) -> None:
    load = (b"FUNCTION", b"LOAD", b"#!lua name=broken\nlocal 'a\\r\\n+FORGED\\r\\n+FORGED'")
    for role in ("primary", "replica") if pair.is_plain else ("primary",):
        with connect(pair, role) as client:
            replies = client.call([load, (b"MULTI",), load, (b"EXEC",), (b"GET", b"{k}missing")])
        assert b"a  +FORGED  +FORGED" in replies[0] and replies[3].startswith(b"-INDOUBT ")
        assert replies[4] == b"$-1\r\n"


@pytest.mark.parametrize(("log", "kind"), [("SLOWLOG", ""), ("COMMANDLOG", "slow")])
def test_length_of_a_command_log_needs_only_the_permission_for_len(pair: Pair, log: str, kind: str) -> None:
    name, length = log.lower(), f"{log} LEN {kind}"
    for denied in ("get", "len"):
        user = f"no-{name}-{denied}"
        pair.create_user(user, f"~* +@all -{name}|{denied}")
        for role in ("primary", "replica"):
            with connect(pair, role) as client:
                wait_until(lambda: call(client, f"AUTH {user} {PASSWORD}") == [b"+OK\r\n"], user)  # noqa: B023
                alone, _, _, in_transaction = call(client, length, "MULTI", length, "EXEC")
            if denied == "get":
                assert alone.startswith(b":") and in_transaction.startswith(b"*1\r\n:")
            else:
                assert alone.startswith(b"-NOPERM ") and f"'{name}|len'".encode() in alone
                assert in_transaction.startswith(b"-EXECABORT ")


@pytest.mark.parametrize("blocking", ["BLPOP {k}none 0", "WAIT 9 0", "WAITAOF 0 9 0"])
def test_client_that_disconnects_in_a_blocking_command_is_released(pair: Pair, blocking: str) -> None:
    def has_subscriber(role: str, value_bytes: int) -> bool:
        with connect(pair, "primary") as observer:
            return call(observer, f"PUBSUB NUMSUB {role}{value_bytes}")[0].endswith(b":1\r\n")

    for role in ("primary", "replica") if pair.is_plain else ("primary",):
        for value_bytes in (0, 3 << 20):
            with connect(pair, role) as client:
                call(client, "HELLO 3")
                client.socket.sendall(f"SUBSCRIBE {role}{value_bytes}\r\n".encode())
                wait_until(partial(has_subscriber, role, value_bytes), "the client has subscribed")
                client.socket.recv(1 << 10)  # unread input would turn the close into a reset
                commands = [blocking.encode().split(), [b"SET", b"{k}behind", b"v" * value_bytes]]
                client.socket.sendall(b"".join(map(encode_command, commands)))
            wait_until(lambda: not has_subscriber(role, value_bytes), "its subscription has ended")  # noqa: B023
    with connect(pair, "primary") as observer:
        assert call(observer, "EXISTS {k}behind") == [b":0\r\n"]
