"""Parsing and filtering a source's stream, and applying the streams of real servers late to a real engine."""

import random

import hiredis
import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.migration import stream_parser
from azimuth.cluster.migration.errors import CannotFollow
from azimuth.cluster.migration.stream_parser import with_selects
from tests.node.migration.sources import HALVES, encoded
from tests.node.migration.stream_parser import ALL_SLOTS, make_parser, wait_for
from tests.support.stock_engine import redis8_binary, redis_binary, stock_engine, valkey_binary

pytestmark = pytest.mark.nightly


@pytest.fixture
def path_of_commands():
    """Replace the package's fixture, because no node runs here."""


@pytest.fixture(scope="module")
def engine():
    with stock_engine(valkey_binary(), "--import-mode", "yes") as running:
        yield running


@pytest.fixture(scope="module")
def table(engine):
    with engine.connect() as connection:
        return CommandTable.from_engine(connection.call(b"COMMAND"))


def kept(parser, *commands):
    """Return the commands that the shard executes for `commands`, as text."""
    reader, found = hiredis.Reader(), []
    for segment in parser.parse(encoded(*commands)):
        reader.feed(b"".join(raw for _, raw in segment.commands))
    while (words := reader.gets()) is not False:
        found.append(b" ".join(words).decode())
    return found


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        ("incr b", ["incr b"]),
        ("INCR a", []),
        ("RENAME b c", ["RENAME b c"]),  # different slots of the same shard
        ("DEL a b c", ["DEL b c"]),
        ("MSET a 1 b 2", ["MSET b 2"]),
        ("MSETNX a 1 b 2", ["MSET b 2"]),
        ("MSETEX 2 a 1 b 2 NX PXAT 9", ["MSETEX 1 b 2 PXAT 9"]),
        ("SMOVE a b x", ["SADD b x"]),
        ("SMOVE b a x", ["SREM b x"]),
        ("SET b IFEQ IFDNE 123 PXAT 9", ["SET b IFEQ PXAT 9"]),
        ("XADD b KEEPREF MAXLEN = 5 LIMIT 9 1-1 limit x", ["XADD b MAXLEN = 5 1-1 limit x"]),
        ("RESTORE-ASKING b 0 payload", ["RESTORE b 0 payload"]),
        ("RESTORE a 0 unreadable", []),
        ("REPLCONF GETACK *", []),
        ("SCRIPT LOAD return", []),
        ("SPUBLISH b x", ["SPUBLISH b x"]),
        ("SPUBLISH azimuth.following.{b} x", []),
        ("SPUBLISH azimuth.time.{b} x", []),
        ("FLUSHALL", ["flushall"]),
        ("FLUSHALL async", ["flushall"]),
        ("DELEX b IFEQ x", ["DEL b"]),
        ("SPUBLISH b x NEW", ["SPUBLISH b x NEW"]),
        ("XTRIM b MAXLEN = 5 DELREF NEW", ["XTRIM b MAXLEN = 5 DELREF NEW"]),
    ],
)
def test_shard_keeps_its_part_of_a_command(table, command, expected):
    assert kept(make_parser(table), command) == expected


@pytest.mark.parametrize(
    ("commands", "message"),
    [
        (["RENAME a b"], "RENAME 'a' 'b' has keys in different shards"),
        (["SORT b BY weight* STORE c"], "SORT 'b' 'c' has a pattern"),
        (["SELECT 2", "FLUSHDB", "INCR a", "INCR b"], "INCR 'b' is in database 2"),
        (["MOVE b 1"], "MOVE 'b' is in database 1"),
        (["COPY b c DB 1"], "COPY 'b' 'c' is in database 1"),
        (["SWAPDB 0 1"], "SWAPDB concerns all keys"),
        (["EVAL return 1 b"], "EVAL 'b' is a script"),
        (["RESTORE b 0 unreadable"], "RESTORE 'b' cannot be converted: it has an unknown type"),
        (["HPEXPIREAT b 9 FIELDS 1 " + "f" * 70_000], "HPEXPIREAT 'b' exceeds a limit"),
        (["DEBUG RELOAD"], "DEBUG has no keys"),
        (["FLUSHALL MATCH b*"], "FLUSHALL has an option that this version of azimuth does not know"),
        (["SELECT 0 NEW"], "SELECT has an option"),
        (["MULTI NEW"], "MULTI has an option"),
        (["FUNCTION FLUSH NEW"], "FUNCTION FLUSH is not supported in this form"),
        (["FUNCTION LOAD NEW code"], "FUNCTION LOAD is not supported in this form"),
        (["FUNCTION RESTORE payload NEW"], "FUNCTION RESTORE is not supported in this form"),
        (["DELEX b NEW x"], "DELEX 'b' .* with these arguments"),
        (["XDELEX b NEW IDS 1 1-1"], "XDELEX 'b' .* with these arguments"),
        (["XACKDEL b g NEW IDS 1 1-1"], "XACKDEL 'b' .* with these arguments"),
        (["XNACK b g FAIL IDS 1 1-1 RETRYCOUNT 2 NEW"], "XNACK 'b' .* with these arguments"),
        (["SELECT x"], "invalid command at offset 0"),
    ],
)
def test_command_that_cannot_be_applied_is_named(table, commands, message):
    with pytest.raises(CannotFollow, match=message):
        kept(make_parser(table), *commands)


def test_write_outside_the_slots_of_its_source_means_that_slots_have_moved(table):
    parser = make_parser(table, ALL_SLOTS, HALVES[0])
    assert kept(parser, "DEL a", "UNLINK a b") == ["UNLINK b"]
    with pytest.raises(CannotFollow, match="RESTORE-ASKING 'a' is outside the source's slots"):
        kept(parser, "RESTORE-ASKING a 0 payload")


def test_transaction_that_does_not_fit_into_a_log_entry_stops_the_migration(table, monkeypatch):
    monkeypatch.setattr(stream_parser, "TRANSACTION_BYTES_MAX", 100)
    parser = make_parser(table)
    assert len(kept(parser, *["INCR b"] * 10, "MULTI", *["INCR a"] * 10, "EXEC")) == 10
    with pytest.raises(CannotFollow, match="INCR 'b' is part of a command or transaction of more than"):
        kept(parser, "MULTI", *["INCR b"] * 10)


def test_first_shard_keeps_the_union_of_the_sources_libraries(table):
    one, two = "#!lua name=one", "#!lua name=two"
    load = [["FUNCTION", "LOAD", one], ["function", "restore", two, "APPEND"]]
    parser = make_parser(table, held_by_others={b"two"})
    assert kept(parser, *load) == [f"FUNCTION LOAD REPLACE {one}", f"FUNCTION LOAD REPLACE {two}"]
    assert kept(parser, "FUNCTION FLUSH", "FUNCTION DELETE one") == ["FUNCTION DELETE one"]
    assert kept(make_parser(table, is_first=False), *load, "PUBLISH b x") == []


@pytest.mark.parametrize("seed", range(20))
def test_segments_end_between_transactions_wherever_the_stream_is_split(table, seed):
    rng = random.Random(seed)
    units = [
        ["PING"],
        ["SELECT 1"],
        ["SELECT 0"],
        ["INCR b"],
        ["MULTI", "INCR b", "SELECT 2", "INCR b", "EXEC"],
    ]
    stream, database, expected, ends = b"", 0, [], {}
    for unit in rng.choices(units, k=30):
        for command in unit:
            database = int(command[7:]) if command.startswith("SELECT") else database
            expected += [(database, encoded(command))] * (command == "INCR b")
        stream += encoded(*unit)
        ends[len(stream)] = (database, list(expected))
    parser, executed, at = make_parser(table, databases=16), [], 0
    while at < len(stream):
        piece = stream[at : at + rng.choice((1, 7, 200))]
        at += len(piece)
        for segment in parser.parse(piece):
            executed += segment.commands
            assert (segment.position.database, executed) == ends[segment.position.offset]
    assert segment.position.offset == len(stream)


# -- real servers

# A source that lacks a command or an option answers with an error, and then has nothing to replicate.
SHORT_MS = 150
BEFORE_EXPIRY = f"""
MULTI; SET extended 5 PX {SHORT_MS}; INCR extended; PEXPIRE extended 600000; EXEC; SET expires 5 PX {SHORT_MS}
SETEX s1 600 v; GETEX s1 PERSIST; INCRBYFLOAT f 0.1; SET s2 v; SET s2 w IFEQ v; SET s2 x IFNE v; SET s3 v
DELEX s3 IFEQ v; MSETNX m1 1 m2 2; MSETEX 2 m3 1 m4 2 NX EX 600; GETDEL m1; COPY m2 m5 DB 1; MOVE m2 2
HSET h a 1 b 2 c 3 d 4 e 5; HPEXPIRE h {SHORT_MS} FIELDS 3 a b c; HINCRBY h a 1; HINCRBYFLOAT h b 0.5
HPEXPIRE h 600000 GT FIELDS 1 a; HPERSIST h FIELDS 1 b; HGETEX h EX 600 FIELDS 1 d; HGETDEL h FIELDS 1 e
HSETEX h2 PX {SHORT_MS} FIELDS 2 a 1 b 2; HSETEX h2 FXX KEEPTTL FIELDS 1 a 3; HGETEX h2 PERSIST FIELDS 1 a
HSETEX h3 FNX EX 600 FIELDS 2 a 1 b 2; HINCRBYFLOAT h3 a 1.5; HINCRBY h3 b 1; HEXPIRE h3 0 FIELDS 1 none
HSETEX h4 PX {SHORT_MS} FIELDS 1 a 1; COPY h4 h5; HPERSIST h5 FIELDS 1 a; HEXPIRE h4 600 NX FIELDS 1 a
HSETEX h6 PX {SHORT_MS} FIELDS 2 a 1 b 2; HSET h6 c 1
RPUSH l 3 1 2 4 5; LMPOP 1 l LEFT COUNT 1; BLMOVE l l2 LEFT RIGHT 0; SORT l BY w* ALPHA STORE l3
SADD t 1 2 3 4; SPOP t 2; ZADD z 0 a 0 b 0 c 0 d; ZREMRANGEBYLEX z [a [a; BZPOPMIN z 0; PFADD p a; PFCOUNT p
XADD x * a 1; XADD x MAXLEN ~ 1 LIMIT 5 * a 2; XADD x KEEPREF MINID 0 * a 3; XTRIM x MAXLEN ~ 1 LIMIT 5
XGROUP CREATE x g 0; XREADGROUP GROUP g c COUNT 2 STREAMS x >; XAUTOCLAIM x g d 0 0 COUNT 1
XADD x2 1-1 a 1; XADD x2 2-1 a 2; XDELEX x2 KEEPREF IDS 1 1-1; XADD x2 IDMP p 1 * a 3; XTRIM x2 MAXLEN 1
EVAL redis.call('incr','e');redis.call('incr','e') 0; SELECT 4; SET other 1; SWAPDB 4 5; SELECT 0
"""
AFTER_EXPIRY = (
    "INCR expires; HINCRBY h c 7; HSETNX h2 b 9; HINCRBYFLOAT h6 a 1; HSETEX h6 KEEPTTL FIELDS 1 b 5"
)
READS = {
    b"string": ["GET {}"],
    b"list": ["LRANGE {} 0 -1"],
    b"set": ["SORT {}"],
    b"zset": ["ZRANGE {} 0 -1 WITHSCORES"],
    b"stream": ["XRANGE {} - +", "XPENDING {} g"],
}


def run(connection, text):
    for command in text.replace("; ", "\n").split("\n"):
        if command:
            connection.call(*command.encode().split())


def run_pipelined(server, text):
    """Send all commands in one write, so that no key expires while the server waits for the next command."""
    with server.connect() as connection:
        connection.send(encoded(*filter(None, text.replace("; ", "\n").split("\n")), "QUIT"))
        connection.receive_all()


def content(connection):
    found = {}
    for database in range(6):
        connection.call(b"SELECT", b"%d" % database)
        for key in connection.call(b"KEYS", b"*"):
            kind = connection.call(b"TYPE", key)
            replies = [
                connection.call(*read.format(key.decode()).encode().split()) for read in READS.get(kind, ())
            ]
            for field in sorted(connection.call(b"HKEYS", key)) if kind == b"hash" else ():
                expiry = connection.call(b"HPEXPIRETIME", key, b"FIELDS", b"1", field)
                replies.append(
                    (
                        field,
                        connection.call(b"HGET", key, field),
                        expiry if isinstance(expiry, list) else [-1],
                    )
                )
            if replies:
                replies = [reply for reply in replies if not isinstance(reply, Exception)]
                found[database, key] = (connection.call(b"PEXPIRETIME", key), replies)
    return found


@pytest.mark.parametrize("find_binary", [valkey_binary, redis_binary, redis8_binary])
def test_stream_of_a_real_server_gives_the_same_data_when_it_is_applied_late(engine, table, find_binary):
    if find_binary() is None:
        pytest.skip("the server is not installed")
    with (
        stock_engine(find_binary(), "--repl-diskless-sync", "no") as source,
        source.connect() as replica,
        source.connect() as client,
        engine.connect() as lane,
        engine.connect() as reader,
    ):
        replica.send(encoded("PSYNC ? -1"))
        wait_for(lambda: b"state=online" in client.call(b"INFO", b"replication"))
        run_pipelined(source, BEFORE_EXPIRY + f"SET last 1 PX {SHORT_MS + 1}")
        wait_for(lambda: not client.call(b"EXISTS", b"last"))
        run(client, AFTER_EXPIRY)
        expected = content(client)
        client.call(b"CLIENT", b"KILL", b"TYPE", b"replica")
        size, _, rest = replica.receive_all().partition(b"$")[2].partition(b"\r\n")

        run(lane, "FLUSHALL; CLIENT IMPORT-SOURCE ON")
        for segment in make_parser(table, ALL_SLOTS, databases=16).parse(rest[int(size) :]):
            commands = hiredis.Reader()
            commands.feed(b"".join(with_selects(segment.commands, 16)))
            while (words := commands.gets()) is not False:
                assert not isinstance(reply := lane.call(*words), Exception), (words, reply)
        assert content(reader) == expected
        assert expected[0, b"extended"][1] == [b"6"]
