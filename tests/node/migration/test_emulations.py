"""What Redis 8 logs gives the same data on Valkey, after the rewrites and emulations."""

import random
import socket
from contextlib import contextmanager

import hiredis
import pytest

from azimuth.cluster.migration.emulations import EMULATIONS
from azimuth.cluster.shard.rewrites import REWRITES
from tests.support.source_servers import source_server
from tests.support.stock_engine import redis8_binary, valkey_binary

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(redis8_binary() is None, reason="Redis 8 is not installed"),
]
LATE_MS = 9_999_999_999_999


class Pair:
    """A Redis 8, and a Valkey that executes the translation of its replication stream."""

    def __init__(self, source, target, stream):
        self.source, self.target, self._stream, self._reader = source, target, stream, hiredis.Reader()

    def run(self, command):
        """Execute `command` on the source, and what the source logs for it on the target."""
        self.source.call(*command.split())
        self.source.call("PUBLISH", "end", "")
        while (words := self._next_command())[0] != b"PUBLISH":
            name = words[0].lower()
            words = REWRITES[name](words) if name in REWRITES else words
            steps = EMULATIONS[name](words) if name in EMULATIONS else None
            for step in [words] if steps is None else steps:
                if name not in (b"multi", b"exec"):
                    self.target.call(*step)

    def _next_command(self):
        while (words := self._reader.gets()) is False:
            self._reader.feed(self._stream.read1())
        return words

    def assert_equal(self, read, after):
        assert read(self.target) == read(self.source), after


@contextmanager
def replication_stream(server):
    with socket.create_connection(("127.0.0.1", server.port)) as link, link.makefile("rb") as stream:
        link.sendall(b"SYNC\r\n")
        while not (line := stream.readline()).startswith(b"$"):
            pass
        stream.read(int(line[1:]))
        yield stream


@pytest.fixture(scope="module")
def pair():
    with (
        source_server(redis8_binary(), "--repl-diskless-sync", "no") as source,
        source_server(valkey_binary()) as target,
        replication_stream(source) as stream,
    ):
        source.client.response_callbacks.clear()
        target.client.response_callbacks.clear()
        yield Pair(source, target, stream)


def read_stream(server):
    pending = [server.call("XPENDING", "s", group, "-", "+", 999) for group in "gh"]
    return server.call("XRANGE", "s", "-", "+"), [[(it[0], it[1], it[3]) for it in each] for each in pending]


def stream_command(rng, last_id, present):
    strategy, group = rng.choice(["", "KEEPREF", "DELREF", "ACKED", "acked"]), rng.choice("gh")
    numbers = [rng.randint(max(1, last_id - 12), last_id) for _ in range(2)]
    ids = f"IDS 2 {numbers[0]} {numbers[1]}-0"
    limit = rng.choice(
        [f"MAXLEN {rng.randrange(4, 14)}", f"MINID = {max(1, last_id - rng.randrange(6, 14))}"]
    )
    released = f"{rng.choice(['SILENT', 'FAIL', 'FATAL'])} IDS 1 {rng.choice(present).decode()}"
    return rng.choice(
        [
            f"XREADGROUP GROUP {group} c COUNT 3 STREAMS s >",
            f"XREADGROUP GROUP {group} d COUNT 3 STREAMS s >",
            f"XACK s {group} {numbers[0]} {numbers[1]}",
            f"XACKDEL s {group} {strategy} {ids}",
            f"XDELEX s {ids} {strategy}",
            f"XTRIM s {limit} {strategy}",
            f"XADD s NOMKSTREAM {strategy} {limit} {last_id}-1 a 1",
            f"XNACK s {group} {released} {rng.choice(['', '', 'RETRYCOUNT 5', 'FORCE'])}",
        ]
    )


@pytest.mark.parametrize("seed", range(3))
def test_stream_commands_give_the_same_entries_and_pending_entries(pair, seed):
    rng = random.Random(seed)
    for command in (
        "DEL s",
        "XGROUP CREATE s g 0 MKSTREAM",
        "XGROUP CREATE s h 0",
        "XCFGSET s IDMP-MAXSIZE 9",
    ):
        pair.run(command)
    for last_id in range(1, 150):
        pair.run(f"XADD s {last_id} a 1")
        command = stream_command(rng, last_id, [it[0] for it in pair.source.call("XRANGE", "s", "-", "+")])
        pair.run(command)
        pair.assert_equal(read_stream, command)


def test_options_after_fields_are_applied(pair):
    def read(server):
        fields = ("h", "FIELDS", 3, "a", "b", "fields")
        return server.call("HMGET", "h", *fields[3:]), server.call("HPEXPIRETIME", *fields)

    for command in (
        "HSETEX h FIELDS 2 a 1 fields 2 EX 100",
        "HSETEX h FIELDS 1 b 3 FNX",
        "HSETEX h FXX FIELDS 1 a 4 KEEPTTL",
        "HEXPIRE h 500 FIELDS 2 a b NX",
        f"HPEXPIREAT h {LATE_MS} FIELDS 1 fields GT",
    ):
        pair.run(command)
        pair.assert_equal(read, command)


@pytest.mark.parametrize(
    "operands",
    [f"{name} {keys}" for name in ("DIFF", "DIFF1", "ANDOR") for keys in ("d x y z", "y x y z", "d no y")]
    + ["DIFF x x y z", "ONE d x y", "ONE x x"],
)
def test_bit_operations_give_the_same_bits(pair, operands):
    for command in ("MSET x abc y Z1 z 0Tq~k d old", f"BITOP {operands}"):
        pair.run(command)
    pair.assert_equal(lambda server: server.call("MGET", *"xyzd"), operands)
