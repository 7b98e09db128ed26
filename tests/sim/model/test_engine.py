"""Features specific to the model engine: its command table, clock and simulated crashes."""

import itertools
from collections import deque
from collections.abc import Callable

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.errors import EngineError
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.commands import COMMAND_TABLE, FUNCTION_COMMANDS, NEWER_COMMAND_TABLE
from azimuth.cluster.sim.model.data import HANDLERS
from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.sim.model.parser import CommandReader, cut_whole, pack
from azimuth.cluster.sim.model.replies import encode
from azimuth.cluster.types import Offset
from tests.support.engine_driver import Maker


class HandClock:
    def __init__(self) -> None:
        self.us = 1_700_000_000_000_000

    def now_us(self) -> int:
        return self.us


class Later:
    """A `defer` that queues callables until `run` is called."""

    def __init__(self) -> None:
        self.acts: deque[Callable[[], None]] = deque()

    def __call__(self, act: Callable[[], None]) -> None:
        self.acts.append(act)

    def run(self) -> None:
        while self.acts:
            self.acts.popleft()()


class Events:
    """An `EngineEvents` that records the events in a list."""

    def __init__(self) -> None:
        self.seen: list[tuple[object, ...]] = []

    def on_booted(self, version: str, command_table: object) -> None:
        self.seen.append(("booted",))

    def __getattr__(self, name: str) -> Callable[..., None]:
        return lambda *arguments: self.seen.append((name.removeprefix("on_"), *arguments))


class Bench:
    """A model engine whose clock and deferred work the test controls."""

    def __init__(self) -> None:
        self.clock, self.later, self.events = HandClock(), Later(), Events()
        self.engine = ModelEngine(events=self.events, clock=self.clock, defer=self.later)

    def promoted(self) -> Bench:
        self.engine.boot()
        self.later.run()
        self.engine.feed_full(Offset(0), None)
        self.engine.promote()
        self.later.run()
        self.events.seen.clear()
        return self

    def client(self) -> tuple[list[bytes], Callable[..., None]]:
        replies: list[bytes] = []
        lane = self.engine.open_lane(replies.append, lambda: replies.append(b"closed"))

        def send(*words: bytes) -> None:
            lane.write(pack(words))
            self.later.run()

        return replies, send


async def test_command_table_matches_valkey(make_valkey: Maker) -> None:
    _, recorder = await make_valkey()
    assert isinstance(recorder.command_table, list)
    real = {entry[0]: entry for entry in recorder.command_table}
    for entry in NEWER_COMMAND_TABLE + FUNCTION_COMMANDS:
        name = entry[0]
        assert isinstance(name, bytes)
        assert entry[:9] == real[name][:9]
        inner = {sub[0]: sub for sub in real[name][9]}
        assert isinstance(entry[9], list)
        for sub in entry[9]:
            assert sub == inner[sub[0]]


def test_every_handler_is_in_the_table() -> None:
    assert set(HANDLERS) <= {entry[0] for entry in COMMAND_TABLE + FUNCTION_COMMANDS}


def test_tick_deletes_expired_keys_in_key_order() -> None:
    bench = Bench().promoted()
    _, send = bench.client()
    for key in (b"b", b"a"):
        send(b"SET", key, b"v", b"PX", b"10")
    send(b"SET", b"c", b"v", b"PX", b"1000")
    bench.events.seen.clear()
    bench.engine.tick()
    bench.later.run()
    assert bench.events.seen == []
    bench.clock.us += 11_000
    bench.engine.tick()
    bench.later.run()
    assert bench.events.seen == [("effects", pack([b"UNLINK", b"a"])), ("effects", pack([b"UNLINK", b"b"]))]


def test_a_replica_never_expires() -> None:
    bench = Bench()
    bench.engine.boot()
    bench.later.run()
    bench.engine.feed_full(Offset(0), None)
    bench.engine.feed(pack([b"SET", b"k", b"v", b"PXAT", b"1"]))
    replies, send = bench.client()
    bench.engine.tick()
    send(b"GET", b"k")
    send(b"DBSIZE")
    assert replies == [b"$-1\r\n", b":1\r\n"]


def test_callbacks_never_run_inside_an_engine_method() -> None:
    bench = Bench().promoted()
    closed: list[str] = []
    lane = bench.engine.open_lane(lambda data: closed.append("data"), lambda: closed.append("closed"))
    lane.write(pack([b"SET", b"k", b"v"]))
    bench.engine.demote()
    bench.engine.ask_offset()
    bench.engine.ask_digest(lambda offset, digest: closed.append("digest"))
    assert (closed, bench.events.seen) == ([], [])
    bench.later.run()
    assert (closed, bench.events.seen) == (["closed"], [("feed_requested", 0)])
    bench.engine.feed_continue(Offset(0))
    assert (closed, bench.events.seen) == (["closed"], [("feed_requested", 0)])
    bench.later.run()
    assert closed == ["closed", "digest"]
    assert bench.events.seen == [("feed_requested", 0), ("offset", 0)]


def test_a_crash_is_reported_once_and_closes_lanes_silently() -> None:
    bench = Bench().promoted()
    replies, send = bench.client()
    bench.engine.crash("power")
    send(b"PING")
    bench.later.run()
    assert bench.events.seen == [("died", "power")]
    assert replies == []
    bench.engine.boot()
    bench.later.run()
    assert bench.events.seen[1:] == [("booted",), ("feed_requested", None)]


def test_a_broken_feed_forgets_a_dangling_transaction() -> None:
    bench = Bench()
    bench.engine.boot()
    bench.later.run()
    bench.engine.feed_full(Offset(0), None)
    whole = pack([b"SET", b"k", b"1"])
    bench.engine.feed(whole + pack([b"MULTI"]) + pack([b"SET", b"k", b"2"]) + b"*2\r\n$3")
    bench.engine.break_feed()
    bench.later.run()
    assert bench.events.seen[-2:] == [("feed_lost",), ("feed_requested", len(whole))]
    bench.engine.feed_continue(Offset(len(whole)))
    bench.engine.feed(pack([b"APPEND", b"k", b"x"]))
    replies, send = bench.client()
    send(b"GET", b"k")
    assert replies == [b"$2\r\n1x\r\n"]


def test_invalid_resp_closes_the_lane() -> None:
    bench = Bench().promoted()
    replies: list[bytes] = []
    lane = bench.engine.open_lane(replies.append, lambda: replies.append(b"closed"))
    lane.write(b"GET k\r\n")
    bench.later.run()
    assert replies == [b"closed"]


def test_without_files_there_are_no_snapshots() -> None:
    bench = Bench()
    bench.engine.boot()
    with pytest.raises(EngineError):
        bench.engine.feed_full(Offset(0), "one")
    with pytest.raises(EngineError):
        bench.engine.dump("one", lambda reason: None)


def test_equal_data_sets_make_equal_snapshots_however_they_were_built() -> None:
    raw = []
    for order in (1, -1):
        bench = Bench().promoted()
        _, send = bench.client()
        for word in [b"a", b"b", b"c"][::order]:
            send(b"SADD", b"s", word)
            send(b"HSET", b"h", word, b"v")
            send(b"ZADD", b"z", b"1", word)
            send(b"SET", word, b"v", b"PXAT", b"4102444800000")
        raw.append(model_snapshot.dump(bench.engine._db))
    assert raw[0] == raw[1]
    assert raw[0].startswith(b"AZMODEL1")


@given(
    st.lists(st.lists(st.binary(max_size=30), min_size=1, max_size=5), max_size=8),
    st.lists(st.integers(min_value=0, max_value=300), max_size=10),
)
def test_the_command_reader_finds_the_same_commands_however_they_are_cut(
    commands: list[list[bytes]], cuts: list[int]
) -> None:
    stream = b"".join(pack(argv) for argv in commands)
    edges = [0, *sorted(min(cut, len(stream)) for cut in cuts), len(stream)]
    reader, found = CommandReader(), []
    for start, end in itertools.pairwise(edges):
        reader.feed(stream[start:end])
        while (argv := reader.next()) is not None:
            found.append(argv)
    assert found == commands
    assert reader.consumed == len(stream)


@given(st.lists(st.lists(st.binary(max_size=30), min_size=1, max_size=5), max_size=8), st.integers(1, 300))
def test_cut_whole_parses_only_complete_commands(commands: list[list[bytes]], cut: int) -> None:
    whole = [pack(argv) for argv in commands]
    assert cut_whole(b"".join(whole)) == tuple(
        (tuple(argv), len(raw)) for argv, raw in zip(commands, whole, strict=True)
    )
    first = pack([b"SET", b"k", b"v"])
    assert cut_whole(b"".join([*whole, first[: cut % len(first)] or b"*"])) is None
    assert cut_whole(b"".join([*whole, b"no command\r\n"])) is None


@pytest.mark.parametrize(
    ("reply", "resp2", "resp3"),
    [
        (None, b"$-1\r\n", b"_\r\n"),
        (1.5, b"$3\r\n1.5\r\n", b",1.5\r\n"),
        (float("-inf"), b"$4\r\n-inf\r\n", b",-inf\r\n"),
        ({b"a": b"b"}, b"*2\r\n$1\r\na\r\n$1\r\nb\r\n", b"%1\r\n$1\r\na\r\n$1\r\nb\r\n"),
        ([1, [b"x"]], b"*2\r\n:1\r\n*1\r\n$1\r\nx\r\n", b"*2\r\n:1\r\n*1\r\n$1\r\nx\r\n"),
    ],
)
def test_replies_are_encoded_for_both_protocols(reply: object, resp2: bytes, resp3: bytes) -> None:
    assert encode(reply) == resp2  # type: ignore[arg-type]  # parametrize loses the type
    assert encode(reply, resp3=True) == resp3  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("score", "printed"),
    [
        (10225531505430528.0, "10225531505430528"),
        (-2e16, "-20000000000000000"),
        (2.0**62, "4611686018427387904"),
        (2.0**63, "9223372036854776000"),
        (1e20, "1e+20"),
        (123456789012345678901.0, "123456789012345680000"),
        (1e22, "1e+22"),
        (1.5e300, "1.5e+300"),
        (0.00001, "0.00001"),
        (0.000001234, "1.234e-6"),
        (1.5e-7, "1.5e-7"),
        (-0.5, "-0.5"),
    ],
)
def test_scores_are_printed_as_valkey_prints_them(score: float, printed: str) -> None:
    """Each expected value was observed on Valkey 9.1.2."""
    assert encode(score) == b"$%d\r\n%b\r\n" % (len(printed), printed.encode())


def test_memory_usage_finds_the_expired_key_that_a_replica_hides() -> None:
    bench = Bench()
    bench.engine.boot()
    bench.later.run()
    bench.engine.feed_full(Offset(0), None)
    bench.engine.feed(pack([b"SET", b"k", b"v", b"PXAT", b"1"]))
    replies, send = bench.client()
    for command in (
        "MULTI", "PEXPIRETIME k", "MEMORY USAGE k SAMPLES 1", "MEMORY USAGE other", "INFO keyspace", "EXEC",
    ):  # fmt: skip
        send(*command.encode().split())
    assert replies[-1].startswith(b"*4\r\n:-2\r\n:2\r\n$-1\r\n") and b"db0:keys=1,expires=1," in replies[-1]
