"""Tests of how the clients of a live run classify the replies of a misbehaving node."""

import random
import socket
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import replace

import pytest

from azimuth.cluster.live.clients.raw_client import Answer, Caller, RawClient
from azimuth.cluster.live.clients.stock_client import StockClient
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import ShardId
from tests.live.clients.faulty_node import FakeNode, in_turn, shorten_reply_timeout
from tests.support.waiting import wait_until

SHARD = ShardId("0001")
TIMEOUT_S = 20.0


class AnonymousCaller:
    """A wrapper for either kind of client that removes `by` from its answers, so that they compare equal."""

    def __init__(self, caller: Caller) -> None:
        self.caller = caller
        self.by = ""  # the node that gave the last answer

    def call(self, request: Request) -> Answer:
        answer = self.caller.call(request)
        self.by = answer.by
        return answer._replace(by="")


MakeCaller = Callable[..., AnonymousCaller]


@pytest.fixture(params=["raw", "cluster"])
def caller(request: pytest.FixtureRequest) -> Iterator[MakeCaller]:
    """A factory `caller(address, …)` for clients. The test runs once with each kind of
    client."""
    with ExitStack() as stack:

        def make(*addresses: tuple[str, int]) -> AnonymousCaller:
            made: Caller = (
                RawClient(addresses, TIMEOUT_S, random.Random(1))
                if request.param == "raw"
                else StockClient(addresses, TIMEOUT_S)
            )
            stack.callback(made.close)
            return AnonymousCaller(made)

        yield make


PUSH = Request(SHARD, "RPUSH", "k", "v1", (("RPUSH", "k", "v1"),))
TWO_PUSHES = (("RPUSH", "k", "v1"), ("RPUSH", "k", "v2"))
TRANSACTION = Request(
    SHARD, "TXN", "k", tuple(("RPUSH", k, v) for _, k, v in TWO_PUSHES), (("MULTI",), *TWO_PUSHES, ("EXEC",))
)


@pytest.mark.parametrize(
    ("answer", "wanted"),
    [
        (b":3\r\n", Answer(Result.OK, 3)),
        (b"$2\r\nv1\r\n", Answer(Result.OK, b"v1")),
        (b"*2\r\n$1\r\na\r\n$-1\r\n", Answer(Result.OK, [b"a", None])),
        (b"-INDOUBT leadership lost\r\n", Answer(Result.DOUBT)),
        (None, Answer(Result.DOUBT)),
        (b"-CLUSTERDOWN no primary\r\n", Answer(Result.FAIL)),
        (b"-LOADING rebuilding\r\n", Answer(Result.FAIL)),
        (b"-READONLY You can't write against a read only replica.\r\n", Answer(Result.FAIL)),
        (b"-MASTERDOWN Link with MASTER is down\r\n", Answer(Result.FAIL)),
        (b"-NOREPLICAS Not enough good replicas to write.\r\n", Answer(Result.FAIL)),
        (b"-MISCONF Errors writing to the AOF file\r\n", Answer(Result.FAIL)),
        (b"-OOM command not allowed\r\n", Answer(Result.FAIL)),
        (b"-BUSY a script\r\n", Answer(Result.FAIL)),
    ],
)
def test_operation_is_sent_once_whatever_the_reply(
    caller: MakeCaller, node: FakeNode, answer: bytes | None, wanted: Answer
) -> None:
    node.behaviour = lambda command: answer
    assert caller(node.address).call(PUSH) == wanted
    assert node.seen == [[b"RPUSH", b"k", b"v1"]]


def test_unexpected_error_is_in_doubt_and_reported(caller: MakeCaller, node: FakeNode) -> None:
    node.behaviour = lambda command: b"-WRONGTYPE Operation against a key\r\n"
    answer = caller(node.address).call(PUSH)
    assert answer.result is Result.DOUBT
    assert "WRONGTYPE" in answer.unexpected_error
    assert len(node.seen) == 1


def test_a_timeout_is_in_doubt_and_a_late_reply_is_dropped(
    caller: MakeCaller, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    release = threading.Event()

    def slow(command: list[bytes]) -> bytes:
        if command[2] == b"v1":
            release.wait(TIMEOUT_S)
            return b":1\r\n"
        return b":2\r\n"

    node.behaviour = slow
    client = caller(node.address)
    timeouts = shorten_reply_timeout(monkeypatch, node, b"v1")
    assert client.call(PUSH) == Answer(Result.DOUBT)
    (timeout_s,) = timeouts
    assert timeout_s is not None and 0 < timeout_s <= TIMEOUT_S
    release.set()
    other = replace(PUSH, argument="v2", commands=(("RPUSH", "k", "v2"),))
    assert client.call(other) == Answer(Result.OK, 2)
    assert sum(command[2] == b"v1" for command in node.seen) == 1
    assert sum(command[2] == b"v2" for command in node.seen) == 1


QUEUED = b"+QUEUED\r\n"
EXECABORT = b"-EXECABORT Transaction discarded because of previous errors.\r\n"


@pytest.mark.parametrize(
    ("answers", "wanted"),
    [
        ((b"+OK\r\n", QUEUED, QUEUED, b"*2\r\n:1\r\n:2\r\n"), Answer(Result.OK, [1, 2])),
        ((b"+OK\r\n", QUEUED, QUEUED, b"-INDOUBT leadership lost\r\n"), Answer(Result.DOUBT)),
        ((b"+OK\r\n", QUEUED, QUEUED, None), Answer(Result.DOUBT)),
        ((b"+OK\r\n", None), Answer(Result.DOUBT)),
        ((None,), Answer(Result.DOUBT)),
        ((b"+OK\r\n", QUEUED, QUEUED, EXECABORT), Answer(Result.FAIL)),
        ((b"+OK\r\n", QUEUED, QUEUED, b"-CLUSTERDOWN no primary\r\n"), Answer(Result.FAIL)),
        ((b"+OK\r\n", QUEUED, QUEUED, b"-MASTERDOWN Link with MASTER is down\r\n"), Answer(Result.FAIL)),
        ((b"+OK\r\n", QUEUED, b"-CLUSTERDOWN no primary\r\n", EXECABORT), Answer(Result.FAIL)),
        ((b"+OK\r\n", b"-MASTERDOWN Link\r\n", QUEUED, EXECABORT), Answer(Result.FAIL)),
        ((b"+OK\r\n", b"-LOADING a while\r\n", QUEUED, EXECABORT), Answer(Result.FAIL)),
        ((b"+OK\r\n", b"-READONLY a replica\r\n", QUEUED, EXECABORT), Answer(Result.FAIL)),
        ((b"+OK\r\n", b"-MISCONF disk\r\n", QUEUED, EXECABORT), Answer(Result.FAIL)),
    ],
)
def test_transaction_is_sent_once_whatever_the_replies(
    caller: MakeCaller, node: FakeNode, answers: Sequence[bytes | None], wanted: Answer
) -> None:
    node.behaviour = in_turn(*answers)
    client = caller(node.address)
    assert client.call(TRANSACTION) == wanted
    for words in ([b"MULTI"], [b"RPUSH", b"k", b"v1"], [b"RPUSH", b"k", b"v2"], [b"EXEC"]):
        assert node.seen.count(words) <= 1
    # Replies left on the connection must not be taken as the reply to the next operation.
    node.behaviour = lambda command: b":77\r\n"
    assert client.call(replace(PUSH, commands=(("RPUSH", "k", "v9"),))) == Answer(Result.OK, 77)


@pytest.mark.parametrize(
    "answers",
    [
        (b"-ERR no\r\n", b":1\r\n", b":2\r\n", b"-ERR EXEC without MULTI\r\n"),
        (b"-LOADING a while\r\n", b":1\r\n", b":2\r\n", b"-ERR EXEC without MULTI\r\n"),
        (b"-CLUSTERDOWN a while\r\n", b":1\r\n", b":2\r\n", b"-ERR EXEC without MULTI\r\n"),
        (b"+OK\r\n", QUEUED, QUEUED, b"*2\r\n:1\r\n-WRONGTYPE a string\r\n"),
        (b"+OK\r\n", QUEUED, QUEUED, b"*-1\r\n"),
        (b"+OK\r\n", QUEUED, QUEUED, b"-ERR something new\r\n"),
    ],
)
def test_possibly_partial_transaction_is_in_doubt_and_reported(
    caller: MakeCaller, node: FakeNode, answers: Sequence[bytes]
) -> None:
    node.behaviour = in_turn(*answers)
    answer = caller(node.address).call(TRANSACTION)
    assert answer.result is Result.DOUBT
    assert answer.unexpected_error
    assert node.count("EXEC") == 1


@pytest.mark.parametrize("where", ["MULTI", "RPUSH", "EXEC"])
def test_redirected_transaction_is_resent_as_a_whole(caller: MakeCaller, node: FakeNode, where: str) -> None:
    other = FakeNode(in_turn(b"+OK\r\n", QUEUED, QUEUED, b"*2\r\n:1\r\n:2\r\n"))
    moved = b"-MOVED %d 127.0.0.1:%d\r\n" % (key_slot(b"k"), other.port)
    if where == "MULTI":
        node.behaviour = lambda command: moved
    elif where == "RPUSH":
        node.behaviour = in_turn(b"+OK\r\n", moved, moved, EXECABORT)
    else:
        node.behaviour = in_turn(b"+OK\r\n", QUEUED, QUEUED, moved)
    try:
        client = caller(node.address)
        answer = client.call(TRANSACTION)
        if where == "MULTI" and isinstance(client.caller, StockClient):
            # No real node answers MULTI itself with MOVED, so DOUBT is acceptable here.
            assert answer.result in (Result.OK, Result.DOUBT)
        else:
            assert answer == Answer(Result.OK, [1, 2])
        assert other.count("EXEC") <= 1
        assert node.count("EXEC") == 1
    finally:
        other.close()


def test_a_redirect_is_followed_and_remembered(caller: MakeCaller, node: FakeNode) -> None:
    other = FakeNode(lambda command: b":5\r\n")
    node.behaviour = lambda command: b"-MOVED %d 127.0.0.1:%d\r\n" % (key_slot(b"k"), other.port)
    try:
        client = caller(node.address)
        assert client.call(PUSH) == Answer(Result.OK, 5)
        assert client.call(PUSH) == Answer(Result.OK, 5)
        assert (len(node.seen), len(other.seen)) == (1, 2)
    finally:
        other.close()


def test_endless_redirects_are_a_definite_failure(caller: MakeCaller, node: FakeNode) -> None:
    node.behaviour = lambda command: b"-MOVED %d 127.0.0.1:%d\r\n" % (key_slot(b"k"), node.port)
    assert caller(node.address).call(PUSH) == Answer(Result.FAIL)
    assert 8 <= len(node.seen) <= 16


def test_refused_connection_is_a_definite_failure(caller: MakeCaller, node: FakeNode) -> None:
    client = caller(node.address)
    assert client.call(PUSH).result is Result.OK
    node.close()
    answers = [client.call(PUSH) for _ in range(3)]
    # The first call may have used a connection that was not yet known to be closed.
    assert [answer.result for answer in answers[1:]] == [Result.FAIL, Result.FAIL]
    assert len(node.seen) == 1


def test_the_reply_of_an_abandoned_exec_is_dropped(node: FakeNode) -> None:
    """After some errors, older redis-py versions return the connection to the pool with replies unread."""

    def refuse(command: list[bytes]) -> bytes:
        if command[0] == b"EXEC":
            time.sleep(0.05)  # a client that stops reading has released the connection by then
            return EXECABORT
        # Only the last command before EXEC is refused, so that EXEC's reply alone is left.
        last = command[-1] == b"v2"
        return b"-MASTERDOWN Link with MASTER is down\r\n" if last else b"+OK\r\n"

    # Use two nodes, because fetching the slot map from a node closes the connections to it. Some rounds then
    # fetch it from the other node.
    other = FakeNode()
    node.members = other.members = [node, other]
    client = StockClient([node.address, other.address], TIMEOUT_S)
    try:
        for _ in range(12):
            node.behaviour = refuse
            assert client.call(TRANSACTION) == Answer(Result.FAIL)
            node.behaviour = lambda command: b":77\r\n"
            assert client.call(PUSH) == Answer(Result.OK, 77)
    finally:
        client.close()
        other.close()


def test_client_that_only_sends_transactions_finds_the_new_primary(
    caller: MakeCaller, node: FakeNode
) -> None:
    def serve(command: list[bytes]) -> bytes:
        return {b"MULTI": b"+OK\r\n", b"EXEC": b"*2\r\n:1\r\n:2\r\n"}.get(command[0], QUEUED)

    other = FakeNode(lambda command: b"-CLUSTERDOWN no primary\r\n")
    node.behaviour = serve
    node.members = other.members = [node, other]
    try:
        client = caller(node.address, other.address)
        for _ in range(3):  # a raw client may begin with the replica
            client.call(TRANSACTION)
        assert node.count("EXEC") >= 2
        node.close()
        other.behaviour = serve
        other.members = [other, node]
        answers = [client.call(TRANSACTION) for _ in range(3)]
        assert answers[-1] == Answer(Result.OK, [1, 2])
    finally:
        other.close()


def raw(*addresses: tuple[str, int]) -> RawClient:
    return RawClient(addresses, TIMEOUT_S, random.Random(1))


def test_raw_client_follows_ask_for_one_operation_only(node: FakeNode) -> None:
    other = FakeNode(in_turn(b"+OK\r\n", b":5\r\n"))
    answers = in_turn(b"-ASK %d 127.0.0.1:%d\r\n" % (key_slot(b"k"), other.port), b":6\r\n")
    node.behaviour = answers
    client = raw(node.address)
    try:
        assert client.call(PUSH) == Answer(Result.OK, 5, by=f"127.0.0.1:{other.port}")
        assert client.call(PUSH) == Answer(Result.OK, 6, by=f"127.0.0.1:{node.port}")
        assert other.seen == [[b"ASKING"], [b"RPUSH", b"k", b"v1"]]
    finally:
        client.close()
        other.close()


def test_raw_client_skips_a_dead_node(node: FakeNode) -> None:
    dead = FakeNode()
    dead.close()
    for _ in range(10):
        client = raw(dead.address, node.address)
        assert client.call(PUSH).result is Result.OK
        client.close()


def test_a_raw_client_sends_nothing_on_a_connection_that_was_closed(node: FakeNode) -> None:
    """A node that restarts between two operations must not put an operation in doubt."""
    client = raw(node.address)
    for _ in range(5):
        assert client.call(PUSH).result is Result.OK
        (connection,) = client._connections.values()
        for side in node._connections:
            try:
                side.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
        wait_until(lambda connection=connection: not connection.usable(), "the end was heard")  # type: ignore[misc]
    client.close()


def test_a_redirect_without_an_address_is_a_failure(node: FakeNode) -> None:
    for text in (b"MOVED 5 ?:7", b"MOVED 5", b"MOVED", b"ASK 5 host:port"):
        node.behaviour = lambda command, text=text: b"-" + text + b"\r\n"  # type: ignore[misc]
        assert raw(node.address).call(PUSH).result is Result.FAIL
    node.behaviour = in_turn(b"-MOVED 5 :%d\r\n" % node.port, b":1\r\n")
    assert raw(node.address).call(PUSH).reply == 1  # an empty host means the same host
