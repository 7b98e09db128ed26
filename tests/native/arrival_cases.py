"""Commands of several clients whose replies show in which order they took effect."""

from contextlib import ExitStack
from typing import NamedTuple

from tests.native.scripted_front import encode

ENTRY = [[b"s", [[b"1-1", [b"f", b"v"]]]]]
SUBSCRIBED, MESSAGE = [b"subscribe", b"c", 1], [b"message", b"c", b"m"]


class Step(NamedTuple):
    """The commands that one client sends, without waiting for any reply, and all that it then receives."""

    commands: str
    replies: list[object]


# Each step is another client. The first one needs Python, a new lane or an extra round trip.
CASES = {
    "XREAD $": [Step("XREAD BLOCK 0 STREAMS s $", [ENTRY]), Step("XADD s 1-1 f v", [b"1-1"])],
    "XREAD $ behind a write": [
        Step("SET k v; XREAD BLOCK 0 STREAMS s $", [b"OK", ENTRY]),
        Step("XADD s 1-1 f v", [b"1-1"]),
    ],
    "blocking pop": [Step("BLPOP q 0", [[b"q", b"a"]]), Step("RPUSH q a; LLEN q", [1, 0])],
    "blocking pops": [
        Step("BLPOP q 0", [[b"q", b"a"]]),
        Step("BLPOP q 0", [[b"q", b"b"]]),
        Step("RPUSH q a b", [2]),
        Step("LPOP q", [None]),
    ],
    "SUBSCRIBE": [Step("SUBSCRIBE c", [SUBSCRIBED, MESSAGE]), Step("PUBLISH c m", [1])],
    "SUBSCRIBE behind a write": [
        Step("SET k v; SUBSCRIBE c", [b"OK", SUBSCRIBED, MESSAGE]),
        Step("PUBLISH c m", [1]),
    ],
    "SUBSCRIBE behind a waiting PUBLISH": [
        Step("SUBSCRIBE c", [SUBSCRIBED, MESSAGE]),
        Step("PUBLISH c m", [1]),
        Step("SUBSCRIBE c", [SUBSCRIBED]),
    ],
    "PSUBSCRIBE": [
        Step("PSUBSCRIBE c*", [[b"psubscribe", b"c*", 1], [b"pmessage", b"c*", b"c", b"m"]]),
        Step("PUBLISH c m", [1]),
    ],
    "PUBLISH in a transaction": [
        Step("SUBSCRIBE c", [SUBSCRIBED, MESSAGE]),
        Step("MULTI; PUBLISH c m; EXEC", [b"OK", b"QUEUED", [1]]),
    ],
    "borrowed write": [Step("ECHO e; SET k v", [b"e", b"OK"]), Step("GET k", [b"v"])],
    "borrowed read": [Step("ECHO e; GET k", [b"e", None]), Step("SET k v", [b"OK"])],
    "FLUSHALL": [Step("FLUSHALL", [b"OK"]), Step("SET k v", [b"OK"]), Step("GET k", [b"v"])],
}


def check_over_sockets(connect, steps):
    """Send each step on its own connection as soon as the server has read the last, and check the replies."""
    with ExitStack() as stack:
        observer, *connections = (stack.enter_context(connect()) for _ in range(len(steps) + 1))
        assert observer.call(b"FLUSHALL") == b"OK"
        for connection in connections:
            connection.call(b"EXISTS", b"k")
        for connection, step in zip(connections, steps, strict=True):
            connection.send(encode(step.commands))
            observer.call(b"TIME")  # the server has read the step before it answers this
        for connection, step in zip(connections, steps, strict=True):
            assert [connection.receive() for _ in step.replies] == step.replies
