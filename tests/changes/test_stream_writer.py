"""The pure writer of `--to-stream`, against a stock Valkey, with readers that interleave shards at random."""

import json
import random
from collections import defaultdict
from contextlib import ExitStack

import pytest

from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.to_stream import writer as writer_module
from azimuth.cluster.changes.to_stream.dialogue import TryLater, ask
from azimuth.cluster.changes.to_stream.trimming import Trimmer
from azimuth.cluster.changes.to_stream.writer import (
    CHECK_MS,
    TOKEN_AGE_BYTES_MAX,
    TOKEN_AGE_MS_MAX,
    Progress,
    Settings,
    StreamBroken,
    StreamWriter,
)
from azimuth.cluster.errors import ConfigError, NewerFormat
from azimuth.cluster.front.protocol.resp import encode_command
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process
STREAM, POSITION = b"azimuth:changes:{orders}", b"azimuth:changes:{orders}:position"
SHARDS = ("0001", "0002", "0003")


class World:
    """The shards' logs as lists of atomic units, a clock, and the engine that holds the stream."""

    def __init__(self, engine, stack):
        self.connect = lambda: stack.enter_context(engine.connect())
        self.rng = random.Random(0)
        self.now_ms = 1_800_000_000_000
        self.logs = {shard: [] for shard in SHARDS}
        self.other_bytes = 0  # of the logs, in writes that the feed does not show
        self.writes = 0  # transactions that writers have sent
        self._connection = self.connect()
        self.call(b"FLUSHALL")

    def call(self, *words):
        return run(self._connection, [words])[0]

    def commit(self, shard="0001", changes=1, value=b""):
        log = self.logs[shard]
        log.append(
            [
                Change(shard, f"{len(log)}.{n}", 0, 0, b"SET", [b"k", value], [b"k"], n == changes - 1)
                for n in range(changes)
            ]
        )

    def entries(self):
        return [(name, json.loads(fields[1])) for name, fields in self.call(b"XRANGE", STREAM, b"-", b"+")]

    def numbers(self):
        return [int(name.split(b"-")[1]) for name, _ in self.entries()]

    def check_stream(self):
        """Assert that the stream has every change once, in its shard's order, and no unit interrupted."""
        found, open_shard = defaultdict(list), None
        for _, (shard, place, is_last, _) in self.entries():
            assert open_shard in (None, shard)
            found[shard].append(place)
            open_shard = None if is_last else shard
        for shard, log in self.logs.items():
            assert found[shard] == [change.place for unit in log for change in unit]
        assert self.numbers() == list(range(1, sum(map(len, found.values())) + 1))


def run(connection, commands):
    connection.send(b"".join(map(encode_command, commands)))
    return [connection.receive() for _ in commands]


def encode(change):
    return json.dumps([change.shard, change.place, change.is_last, change.arguments[1].decode()]).encode()


class Process:
    """A writer with its reader and its connection."""

    def __init__(self, world, trimmer=None, **settings):
        self.world, self.connection, self.dialogue = world, world.connect(), None
        settings = Settings("orders", "--keys order:*")._replace(**settings)
        self.writer = StreamWriter(settings, encode, self._start_reader, trimmer)

    def _start_reader(self, token):
        ends = {shard: len(log) for shard, log in self.world.logs.items()}
        self.next = ends if token is None else json.loads(token)[0]

    def step(self, units_max=6):
        """Poll the reader, or send one pipeline."""
        world, writer = self.world, self.writer
        if self.dialogue is None and writer.is_due(world.now_ms):
            self.dialogue, self.replies = writer.exchange(world.now_ms), None
        if self.dialogue is not None:
            try:
                commands = self.dialogue.send(self.replies)
            except StopIteration:
                self.dialogue = None
                return
            self.replies = run(self.connection, commands)
            world.writes += (b"EXEC",) in commands
        elif writer.wants_changes:
            batch = []
            for shard in world.rng.choices(SHARDS, k=world.rng.randint(0, units_max)):
                if writer.position is not None and self.next[shard] < len(world.logs[shard]):
                    batch += world.logs[shard][self.next[shard]]
                    self.next[shard] += 1
            log_bytes = world.other_bytes + 500 * world.writes
            writer.add(batch, Progress(json.dumps([self.next, log_bytes]), world.now_ms, log_bytes))


def advance(world, duration_ms, *processes, step_ms=10):
    for _ in range(duration_ms // step_ms):
        world.now_ms += step_ms
        for process in processes:
            process.step()


def started(world, changes=0, trimmer=None, **settings):
    process = Process(world, trimmer, **settings)
    advance(world, 200, process)
    for _ in range(changes):
        world.commit()
    advance(world, 3_000, process)
    return process


@pytest.fixture(scope="module")
def engine():
    with stock_engine(valkey_binary()) as running:
        yield running


@pytest.fixture
def world(engine):
    with ExitStack() as stack:
        yield World(engine, stack)


@pytest.mark.parametrize("seed", range(12))
def test_writers_that_compete_die_and_lose_replies_append_each_change_once(world, seed, monkeypatch):
    rng = world.rng = random.Random(seed)
    monkeypatch.setattr(writer_module, "HELD_BYTES_MAX", rng.choice((100, 1 << 20)))
    processes = [started(world, append_entries_max=4), Process(world, append_entries_max=5)]
    for _ in range(1_500):
        world.now_ms += rng.choice((1, 1, 1, 300))
        at, chance = rng.randrange(2), rng.random()
        if chance < 0.015:
            processes[at] = Process(world, append_entries_max=rng.randint(2, 6))
        elif chance < 0.06:
            processes[at].dialogue = None
        elif chance < 0.12:
            world.commit(rng.choice(SHARDS), rng.choice((1, 1, 2, 11)))
        else:
            processes[at].step()
    advance(world, 15_000, *processes)
    world.check_stream()


def test_a_unit_that_fits_into_a_transaction_is_appended_in_one(world):
    process = started(world, append_entries_max=5)
    for _ in range(20):
        world.commit(changes=3)
    for _ in range(400):
        advance(world, 10, process)
        assert world.call(b"XLEN", STREAM) % 3 == 0
    world.check_stream()


def test_a_unit_above_the_size_of_a_transaction_takes_several(world):
    process = started(world, append_bytes_max=2_500)
    world.commit(changes=10, value=b"v" * 1_000)
    world.writes = 0
    advance(world, 2_000, process)
    assert world.writes == 5
    world.check_stream()


@pytest.mark.parametrize("writers", [1, 2])
def test_idle_writers_store_their_token_once_a_minute(world, writers):
    processes = [started(world, 1) for _ in range(writers)]
    versions = set()
    for _ in range(3 * TOKEN_AGE_MS_MAX // 1_000):
        advance(world, 1_000, *processes, step_ms=100)
        versions.add(world.call(b"GET", POSITION))
    assert len(versions) in (3, 4)


def test_the_token_follows_writes_that_the_feed_does_not_show(world):
    process = started(world)
    world.other_bytes, world.writes = 2 * TOKEN_AGE_BYTES_MAX, 0
    advance(world, 5_000, process)
    assert world.writes == 1
    assert json.loads(process.writer.position.token)[1] == world.other_bytes


def test_a_second_writer_takes_over_when_the_first_stops(world):
    first, second = started(world), Process(world)
    for _ in range(50):
        world.commit()
        advance(world, 100, first, second)
    active, standby = (first, second) if first.writer.is_reading else (second, first)
    assert active.writer.is_reading and not standby.writer.is_reading
    world.commit()
    advance(world, 3 * CHECK_MS, standby)
    world.check_stream()


@pytest.mark.parametrize(
    ("commands", "message"),
    [
        ([(b"FLUSHALL",)], "was deleted, flushed or evicted"),
        ([(b"DEL", POSITION)], "was deleted, flushed or evicted"),
        ([(b"DEL", STREAM)], "another client has deleted"),
        ([(b"DEL", STREAM), (b"XGROUP", b"CREATE", STREAM, b"g", b"0", b"MKSTREAM")], "has deleted"),
        ([(b"XADD", STREAM, b"9999999999999-1", b"a", b"1")], "another client has appended"),
    ],
)
def test_a_lost_stream_or_position_stops_the_writer_and_its_restarts(world, commands, message):
    process = started(world, 3)
    for words in commands:
        world.call(*words)
    with pytest.raises(StreamBroken, match=message):
        advance(world, 2 * CHECK_MS, process)
    with pytest.raises(StreamBroken, match=message):
        started(world)
    world.call(b"DEL", POSITION)
    started(world, 2, has_start=True)
    assert world.numbers()[-2:] == [1, 2]


def test_a_stream_that_is_deleted_just_before_the_transaction_is_not_created_again(world):
    process = started(world, 3)
    world.commit()
    while process.dialogue is None or not process.writer.has_to_append(world.now_ms):
        process.step()
    world.call(b"DEL", STREAM)
    with pytest.raises(StreamBroken, match="changed or deleted"):
        advance(world, 100, process)
    assert not world.call(b"EXISTS", STREAM)


def test_a_writer_notices_that_another_has_begun_again_after_a_flush(world):
    process = started(world, 3)
    world.call(b"FLUSHALL")
    started(world)
    with pytest.raises(StreamBroken, match=r"has begun .* again"):
        advance(world, 100, process)


def test_consumers_may_delete_entries_and_create_the_stream(world):
    world.call(b"XGROUP", b"CREATE", STREAM, b"g", b"0", b"MKSTREAM")
    process = started(world, 3)
    world.call(b"XTRIM", STREAM, b"MAXLEN", b"0")
    world.commit()
    advance(world, 1_000, process)
    assert world.numbers() == [4]


def test_a_stored_position_counts_more_than_a_start(world):
    started(world, 3)
    world.commit()
    started(world, has_start=True)
    world.check_stream()


def test_another_filter_is_refused(world):
    started(world)
    with pytest.raises(ConfigError, match=r"has the changes of --keys order:\*"):
        started(world, key_filter="--keys cart:*", has_start=True)


@pytest.mark.parametrize(
    ("value", "error"), [(b"7", ConfigError), (b"\xff", ConfigError), (b'{"version":2}', NewerFormat)]
)
def test_an_unknown_position_is_refused_and_kept(world, value, error):
    world.call(b"SET", POSITION, value)
    with pytest.raises(error):
        started(world, has_start=True)
    assert world.call(b"GET", POSITION) == value


def test_without_groups_the_stream_keeps_its_newest_entries(world):
    process = started(world, 100, Trimmer(STREAM, 20, 1 << 30), append_entries_max=2)
    advance(world, 5_000, process)
    numbers = world.numbers()
    assert 18 <= len(numbers) <= 20
    assert numbers == list(range(101 - len(numbers), 101))


def test_large_entries_are_trimmed_by_size(world):
    process = started(world, 0, Trimmer(STREAM, 1_000, 200_000))
    for _ in range(100):
        world.commit(value=b"v" * 10_000)
    advance(world, 10_000, process)
    assert world.numbers()[-1] == 100
    assert 100_000 < world.call(b"MEMORY", b"USAGE", STREAM, b"SAMPLES", b"0") < 220_000


def test_a_full_stream_waits_for_the_slowest_group_to_read_and_acknowledge(world):
    world.call(b"XGROUP", b"CREATE", STREAM, b"slow", b"0", b"MKSTREAM")
    trimmer = Trimmer(STREAM, 20, 1 << 30)
    process = started(world, 60, trimmer, append_entries_max=1)
    assert (world.numbers(), trimmer.slowest_group) == (list(range(1, 21)), "slow")
    received = []
    while reply := world.call(b"XREADGROUP", b"GROUP", b"slow", b"c", b"STREAMS", STREAM, b">"):
        names = [name for name, _ in reply[0][1]]
        advance(world, 3_000, process)
        assert set(names) <= {name for name, _ in world.entries()}
        world.call(b"XACK", STREAM, b"slow", *names)
        received += [int(name.split(b"-")[1]) for name in names]
        advance(world, 3_000, process)
    assert (received, trimmer.slowest_group) == (list(range(1, 61)), "")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("MOVED 1 a:1", TryLater),
        ("INDOUBT the primary was replaced", TryLater),
        ("EXECABORT Transaction discarded because of: OOM command not allowed", TryLater),
        ("NOPERM no permissions", ConfigError),
    ],
)
def test_only_transient_errors_are_retried(text, error):
    dialogue = ask((b"EXEC",))
    next(dialogue)
    with pytest.raises(error):
        dialogue.send([Exception(text)])
