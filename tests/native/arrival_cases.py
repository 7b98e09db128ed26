"""Commands of several clients whose replies show in which order they took effect."""

from contextlib import ExitStack
from typing import NamedTuple

from tests.native.scripted_front import encode

KEYS = b"k", b"q", b"s", b"c"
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
    "XREAD $ of a deleted stream": [
        Step("XREAD BLOCK 0 STREAMS s $", [ENTRY]),
        Step("XADD s 1-1 f v; DEL s", [b"1-1", 1]),
    ],
    "XREAD $ of several streams": [
        Step(
            "DEL {s}a {s}b; XADD {s}a 5-5 f v; XADD {s}b 6-6 f v; "
            "XREAD COUNT 5 BLOCK 0 STREAMS {s}a {s}b s $ 6-6 $; DEL {s}a {s}b",
            [0, b"5-5", b"6-6", ENTRY, 2],
        ),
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
    "write behind a transaction that RESET ends": [
        Step("ECHO e; SET k 0; RESET; INCR k", [b"e", b"OK", b"RESET", 1]),
        Step("ECHO e; MULTI; RESET; INCR k", [b"e", b"OK", b"RESET", 2]),
    ],
    "SUBSCRIBE behind a long pipeline": [
        Step("ECHO e; " + "GET k; " * 200 + "SUBSCRIBE c", [b"e", *[None] * 200, SUBSCRIBED, MESSAGE]),
        Step("PUBLISH c m", [1]),
    ],
    "blocking pop behind many reads": [
        Step("GET k; " * 200 + "BLPOP q 0", [*[None] * 200, [b"q", b"a"]]),
        Step("RPUSH q a; LLEN q", [1, 0]),
    ],
    "borrowed blocking pops": [
        Step("SET k v; ECHO e; BLPOP q 0", [b"OK", b"e", [b"q", b"a"]]),
        Step("ECHO e; BLPOP q 0", [b"e", [b"q", b"b"]]),
        Step("RPUSH q a b", [2]),
    ],
    "borrowed read": [Step("ECHO e; GET k", [b"e", None]), Step("SET k v", [b"OK"])],
    "FLUSHALL": [Step("FLUSHALL", [b"OK"]), Step("SET k v", [b"OK"]), Step("GET k", [b"v"])],
}
WATCH_CASE = [Step("WATCH k", [b"OK"]), Step("SET k v", [b"OK"])]  # the next EXEC must fail


def read_input(native_path):
    """Let C read the input that has arrived, before Python runs. Without C, a session reads it at once."""
    while native_path is not None and native_path.core.poll():
        native_path.core.turn()
        native_path.core.pass_news()


def check_over_sockets(connect, steps, *, is_first_command=False):
    """Send each step on its own connection as soon as the server has read the last, and check the replies.
    The later connections have already used all shards, and so has the first unless `is_first_command`."""
    with ExitStack() as stack:
        observer, *connections = (stack.enter_context(connect()) for _ in range(len(steps) + 1))
        for key in KEYS:
            assert observer.call(b"DEL", key) in (0, 1)
            for connection in connections[is_first_command:]:
                assert connection.call(b"EXISTS", key) == 0
        connections[0].call(b"PING")
        for connection, step in zip(connections, steps, strict=True):
            observer.call(b"TIME")  # the server has read the last step before it answers this
            connection.send(encode(step.commands))
        for connection, step in zip(connections, steps, strict=True):
            assert [connection.receive() for _ in step.replies] == step.replies
        if steps is WATCH_CASE:
            connections[0].send(encode("MULTI; GET k; EXEC"))
            assert [connections[0].receive() for _ in range(3)] == [b"OK", b"QUEUED", None]
