"""The demo's client never resends a command by itself, and reports "refused" only when that is certain.

The tests use a fake one-node cluster on loopback that counts the commands it receives.
"""

from contextlib import closing

import pytest
import redis

from azimuth.cluster.live.clients.demo_check import Outcome
from azimuth.cluster.live.clients.redis_py import classify, connect
from tests.live.clients.faulty_node import FakeNode, in_turn, shorten_reply_timeout
from tests.support.waiting import DEADLINE_S


def serving(answer: bytes | None) -> closing[FakeNode]:
    return closing(FakeNode(in_turn(answer)))


def increment(server: FakeNode) -> Exception:
    client = connect([("127.0.0.1", server.port)], DEADLINE_S)
    try:
        with pytest.raises(Exception) as caught:
            client.incr("n")
        return caught.value
    finally:
        client.close()


def test_a_connection_lost_after_sending_is_in_doubt_and_never_sent_again() -> None:
    with serving(None) as server:
        error = increment(server)
        assert isinstance(error, redis.exceptions.ConnectionError)
        assert classify(error) is Outcome.IN_DOUBT
        assert server.count("INCRBY") == 1


def test_a_timeout_is_in_doubt_and_never_sent_again(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(b"") as server:
        timeouts = shorten_reply_timeout(monkeypatch, server, b"INCRBY")
        error = increment(server)
        assert timeouts == [DEADLINE_S]
        assert classify(error) is Outcome.IN_DOUBT
        assert server.count("INCRBY") == 1


@pytest.mark.parametrize("answer", [b"-INDOUBT leadership lost", b"-ERR something else", b"-UNBLOCKED x"])
def test_error_that_does_not_rule_out_execution_is_in_doubt(answer: bytes) -> None:
    with serving(answer + b"\r\n") as server:
        assert classify(increment(server)) is Outcome.IN_DOUBT
        assert server.count("INCRBY") == 1


@pytest.mark.parametrize(
    "answer", [b"-CLUSTERDOWN no primary", b"-LOADING rebuilding", b"-READONLY a replica", b"-CROSSSLOT keys"]
)
def test_definite_error_is_refused_and_not_resent(answer: bytes) -> None:
    with serving(answer + b"\r\n") as server:
        assert classify(increment(server)) is Outcome.REFUSED
        assert server.count("INCRBY") == 1


def test_endless_redirects_count_as_refused() -> None:
    with serving(b"") as server:
        server.behaviour = in_turn(b"-MOVED 0 127.0.0.1:%d\r\n" % server.port)
        error = increment(server)
        assert classify(error) is Outcome.REFUSED
        assert server.count("INCRBY") == 16  # redis-py's redirect limit; none was executed


def test_refused_connection_counts_as_refused() -> None:
    with serving(b":1\r\n") as server:
        client = connect([("127.0.0.1", server.port)])
        server.close()
        outcomes = []
        for _ in range(3):
            with pytest.raises(Exception) as caught:
                client.incr("n")
            outcomes.append(classify(caught.value))
        client.close()
    # The first call may have used an existing connection. The others were certainly never sent.
    assert outcomes[1:] == [Outcome.REFUSED, Outcome.REFUSED]
    assert server.count("INCRBY") == 0


def test_options_replace_the_defaults() -> None:
    options = {"socket_timeout": 0.5, "socket_connect_timeout": None, "require_full_coverage": True}
    passed = connect([("127.0.0.1", 1)], 3.0, make=dict, **options)
    assert passed.items() >= options.items() and passed["retry"].get_retries() == 0
