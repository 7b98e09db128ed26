"""A slow background load of short connections, subscribers and expiring keys, and a probe of latencies.

The load continues through faults. An error reply or a lost connection is counted, and a wrong reply fails the
test. No name of a key, channel or client is used twice, so that a table which never drops one grows.
"""

import itertools
import random
import threading
import time
import traceback
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager, ExitStack

import hiredis

from azimuth.cluster.live.bench.latencies import histogram, percentile
from tests.support.stock_engine import Connection
from tests.support.waiting import wait_until

Connect = Callable[[], AbstractContextManager[Connection]]  # opens a connection that is logged in

EXPIRY_MS = 5_000
VALUE_BYTES = 4_000  # of an expiring key
SUBSCRIBERS = 3
RETRY_S = 1.0
PROBES = 200  # of each command in one measurement
_numbers = itertools.count()


def call(connection: Connection, *words: object) -> object:
    """Send a command and return its reply. Raises hiredis.ReplyError for an error reply."""
    reply = connection.call(*(word if isinstance(word, bytes) else str(word).encode() for word in words))
    if isinstance(reply, hiredis.ReplyError):
        raise reply
    return reply


def new_name() -> bytes:
    return b"mixed:%d" % next(_numbers)


def expiring_keys(connect: Connect) -> Iterator[None]:
    """Write a key that expires and read it back, once in each step. The read goes to the router's zone."""
    with connect() as connection:
        while True:
            key, value, began = new_name(), random.randbytes(VALUE_BYTES), time.monotonic()
            call(connection, "SET", key, value, "PX", EXPIRY_MS)
            found = call(connection, "GET", key)
            may_have_expired = time.monotonic() - began > EXPIRY_MS / 1000 - 0.1
            assert found == value or (found is None and may_have_expired), f"a read of {key!r} was stale"
            yield


def subscribers(connect: Connect) -> Iterator[None]:
    """Publish a message in each step, and assert that it is the next one that each subscriber receives."""
    with ExitStack() as stack:
        publisher, *receivers = (stack.enter_context(connect()) for _ in range(1 + SUBSCRIBERS))
        channel = new_name()
        for receiver in receivers:
            call(receiver, "SUBSCRIBE", channel)
        while True:
            call(publisher, "PUBLISH", channel, message := new_name())
            for receiver in receivers:
                assert (found := receiver.receive()) == [b"message", channel, message], (found, message)
            yield


def short_connections(connect: Connect, tag: str = "") -> Iterator[None]:
    """Open a connection in each step, and close it in one of many states. All keys begin with `tag`."""
    while True:
        key = tag.encode() + new_name()
        write = ("SET", key, 1, "PX", EXPIRY_MS)
        commands, unanswered = random.choice(
            [
                ([("GET", key), ("GET", key)], b""),
                ([write, ("GET", key)], b""),
                ([("CLIENT", "SETNAME", key), ("WATCH", key), ("MULTI",), write, ("EXEC",)], b""),
                ([("WATCH", key), ("MULTI",), write], b""),
                ([("EVAL", "return redis.call('SET', KEYS[1], 1, 'PX', 100)", 1, key)], b""),
                ([("HELLO", 3), ("CLIENT", "TRACKING", "ON"), ("GET", key), write], b""),
                ([("SUBSCRIBE", key)], b""),
                ([("PSUBSCRIBE", key + b"*")], b""),
                ([("GET", key)], b"BLPOP %b 0\r\n" % key),
                ([], b"SET %b 1 PX 100\r\n" % key),
                ([], b"*3\r\n$3\r\nSET\r\n"),
            ]
        )
        with connect() as connection:
            for command in commands:
                call(connection, *command)
            connection.send(unanswered)
            time.sleep(0.01 if unanswered else 0)  # so that the server usually reads it before the close
        yield


class MixedLoad:
    """One thread for each activity, while the `with` block runs."""

    def __init__(self, activities: Mapping[str, tuple[Callable[[], Iterator[None]], float]]) -> None:
        """Prepare `activities`, each a generator function and the pause between its steps, in seconds. An
        activity begins again after an error."""
        self.steps = Counter(dict.fromkeys(activities, 0))
        self.errors: Counter[str] = Counter()
        self._failures: list[str] = []
        self._stop = threading.Event()
        self._threads = [
            threading.Thread(target=self._run, args=(name, *activity))
            for name, activity in activities.items()
        ]

    def __enter__(self) -> MixedLoad:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()
        assert not self._failures, "\n".join(self._failures)

    def wait_for_progress(self) -> None:
        """Wait until every activity has completed another step."""
        before = dict(self.steps)

        def has_progressed() -> bool:
            assert not self._failures, "\n".join(self._failures)
            return all(self.steps[name] > count for name, count in before.items())

        wait_until(has_progressed, "every activity of the mixed load has completed a step")

    def _run(self, name: str, activity: Callable[[], Iterator[None]], pause_s: float) -> None:
        while not self._stop.wait(RETRY_S):
            try:
                for _ in activity():
                    self.steps[name] += 1
                    if self._stop.wait(pause_s):
                        return
            except hiredis.ReplyError as error:
                self.errors[f"{name}: {str(error).split()[0]}"] += 1
            except OSError as error:
                self.errors[f"{name}: {type(error).__name__}"] += 1
            except Exception:
                self._failures.append(traceback.format_exc())
                return


def probe_p99_us(
    probes: Mapping[tuple[str, str], tuple[Connection, tuple[object, ...]]], duration_s: float
) -> dict[tuple[str, str], int]:
    """Send each probe's command on its connection for about `duration_s`, and return the p99 of each probe.

    The probes take turns in a random order, so that all meet the same disturbances of the machine. Raises
    OSError or hiredis.ReplyError if a command fails.
    """
    latencies_us, order = defaultdict(list), list(probes)
    for _ in range(1 + PROBES):
        random.shuffle(order)
        for name in order:
            connection, command = probes[name]
            began_ns = time.perf_counter_ns()
            call(connection, *command)
            latencies_us[name].append((time.perf_counter_ns() - began_ns) // 1000)
        time.sleep(duration_s / PROBES)
    # A connection's first command also opens the connections behind it.
    return {name: percentile(histogram(latencies_us[name][1:]), 99) for name in probes}
