"""Test which mismatches the consistency check reports, on two real engines that are filled separately."""

import asyncio
import time

import pytest

from azimuth.cluster.runtime.consistency import compare
from azimuth.cluster.runtime.consistency.compare import FOR_EACH, Mismatch
from azimuth.cluster.runtime.consistency.engine_reads import is_allowed
from azimuth.cluster.value_types.comparison import WINDOW_ELEMENTS_MAX
from tests.runtime.consistency.two_engines import TwoEngines
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

MANY = [f"element{number}" for number in range(300)]
PAIRS = " ".join(f"{number} {name}" for number, name in enumerate(MANY))
FAR = 4_102_444_800_000  # the year 2100, in ms
GROUP = "XADD k 1-1 f v; XADD k 2-1 f v; XGROUP CREATE k g 0"
BACKLOG = "; ".join(f"XADD k {number}-1 f v" for number in range(1, 300))


@pytest.fixture(scope="module")
def servers():
    options = ("--enable-debug-command", "yes")
    with stock_engine(valkey_binary(), *options) as one, stock_engine(valkey_binary(), *options) as other:
        yield one, other


@pytest.fixture(params=["by digest", "in windows"])
def engines(servers, request, monkeypatch):
    if request.param == "in windows":
        monkeypatch.setattr(compare, "BATCH_BYTES", 512)
    with servers[0].connect() as ours, servers[1].connect() as theirs:
        pair = TwoEngines(ours, theirs)
        pair.fill("FLUSHALL", "FLUSHALL")
        yield pair


@pytest.mark.parametrize(
    ("both", "replica_only", "what"),
    [
        ("SET k v", "SET k w", "value"),
        ("SET k v", "DEL k", "value"),
        ("SET other v", "SET k v", "value"),
        ("SET k v", "DEL k; RPUSH k v", "type"),
        ("SET k v", f"PEXPIREAT k {FAR}", "expiry time"),
        (f"SET k v PXAT {FAR}", f"PEXPIREAT k {FAR + 1}", "expiry time"),
        ("SETRANGE k 5000 end", "SETRANGE k 10 x", "value"),
        ("SETRANGE k 5000 end", "SETRANGE k 5002 x", "value"),
        ("SETRANGE k 5000 end", "APPEND k x", "value"),
        ("PFADD k a b c", "PFADD k d", "value"),
        (f"RPUSH k {' '.join(MANY)}", "LSET k -1 other", "value"),
        ("RPUSH k a b", "LMOVE k k LEFT RIGHT", "value"),
        (f"SADD k {' '.join(MANY)}", "SREM k element250; SADD k other", "value"),
        (f"SADD k {' '.join(MANY)}", "SADD k other", "length"),
        (f"ZADD k {PAIRS}", "ZINCRBY k 0.5 element299", "value"),
        (f"HSET k {PAIRS}", "HSET k 299 other", "value"),
        (f"HSET k {PAIRS}", "HSET k extra field", "length"),
        (f"HSET k {PAIRS}", f"HPEXPIREAT k {FAR} FIELDS 1 7", "value"),
        (BACKLOG, "XDEL k 290-1", "value"),
        (GROUP, "XSETID k 9-9", "last id or consumer group"),
        (GROUP, "XGROUP SETID k g 2-1", "last id or consumer group"),
        (f"{GROUP}; XREADGROUP GROUP g one STREAMS k >", "XCLAIM k g two 0 2-1", "list of pending entries"),
    ],
    ids=lambda text: text[:30],
)
def test_a_difference_is_found_and_named(engines, both, replica_only, what):
    engines.fill(both, both)
    assert engines.mismatches() == {}
    engines.fill("", replica_only)
    assert engines.mismatches() == {(0, "k"): what}


def test_a_missing_and_an_extra_key_are_both_found_in_any_database(engines):
    common = "SELECT 1; MSET " + " ".join(f"{name} v" for name in MANY)
    engines.fill(f"{common}; SET missing v", f"{common}; SET extra v")
    assert engines.mismatches() == {(1, "missing"): "value", (1, "extra"): "value"}


@pytest.mark.parametrize(
    ("ours", "theirs"),
    [
        (f"ZADD k {PAIRS} -0 zero; ZREMRANGEBYSCORE k 1 inf", "ZADD k 0 element0 -0 zero"),
        (f"SADD k {' '.join(MANY)}", f"SADD k {' '.join(reversed(MANY))}"),
        ("PFADD k a b c", "PFADD k a b c; PFCOUNT k"),
        ("PFADD k a b c", "PFADD k a b c; PFDEBUG TODENSE k"),
    ],
    ids=["negative zero", "order of a set", "cached count", "dense encoding"],
)
def test_another_encoding_of_the_same_value_is_no_mismatch(engines, ours, theirs):
    engines.fill(ours, theirs)
    assert engines.mismatches() == {}


@pytest.mark.parametrize("ours", ["SET k v PXAT {}", "HSET k a 1; HSETEX k PXAT {} FIELDS 1 b 2"])
def test_data_that_a_member_with_a_faster_clock_hides_is_no_mismatch(engines, ours, monkeypatch):
    """The replica's clock is an hour ahead, so it treats as expired what the primary still shows."""
    expires_ms = int(time.time() * 1000) + 1_800_000
    engines.fill(ours.format(expires_ms), ours.format(expires_ms))
    read_all = engines.read_all

    async def with_faster_replica(database, commands):
        found = await read_all(database, commands)
        replies = found.replicas["replica"]
        hidden = {b"TYPE": b"none", b"PEXPIRETIME": -2} if ours.startswith("SET") else {}
        for at, words in enumerate(commands):
            if words[0] == b"TIME":
                replies[at][0] = b"%d" % (int(replies[at][0]) + 3600)
            elif words[0] in (b"DEBUG", b"MGET"):
                replies[at] = [b"another digest"]
            elif words[0] in (b"HMGET", b"HPEXPIRETIME"):
                replies[at][words.index(b"b") - len(words)] = None if words[0] == b"HMGET" else -2
            else:
                replies[at] = hidden.get(words[0], replies[at])
        return found

    monkeypatch.setattr(engines, "read_all", with_faster_replica)
    assert engines.mismatches() == {}


def test_a_difference_that_is_gone_at_the_second_read_is_not_reported(engines):
    engines.fill("SET k v", "SET k w")
    engines.before_recheck = lambda: engines.fill("", "SET k v")
    assert engines.mismatches() == {}


def test_a_large_value_is_never_digested_or_read_in_one_command(engines):
    many = " ".join(f"element{number}" for number in range(50_000))
    engines.fill(f"RPUSH k {many}", f"RPUSH k {many}")
    assert engines.mismatches() == {}
    assert not [words for words in engines.commands if words[0] in (b"DEBUG", b"MGET")]
    spans = [int(words[3]) - int(words[2]) + 1 for words in engines.commands if words[0] == b"LRANGE"]
    assert max(spans) <= WINDOW_ELEMENTS_MAX and sum(spans) >= 2 * 50_000


def test_members_get_a_few_commands_for_many_small_keys_without_expiry(engines, monkeypatch):
    monkeypatch.setattr(compare, "BATCH_BYTES", 1 << 20)
    script = "HSET hash a 1; MSET " + " ".join(f"{name} v" for name in MANY)
    engines.fill(script, script)
    assert engines.mismatches() == {}
    assert len(engines.commands) < 20
    assert {words for words in engines.commands if words[0] == b"DEBUG"} == {
        (b"DEBUG", b"DIGEST-VALUE", b"hash")
    }


@pytest.mark.parametrize(
    ("both", "replica_only", "difference", "what"),
    [
        (
            "XADD {0} 1-1 f {0}; XGROUP CREATE {0} g 0",
            "",
            "XGROUP SETID k7 g 1-1",
            "last id or consumer group",
        ),
        ("PFADD {0} {0}", "PFCOUNT {0}", "PFADD k7 other", "value"),
    ],
    ids=["streams", "other digests"],
)
def test_small_keys_share_the_reads_of_their_content(
    engines, monkeypatch, both, replica_only, difference, what
):
    monkeypatch.setattr(compare, "BATCH_BYTES", 1 << 20)
    ours, theirs = (";".join(it.format(f"k{number}") for number in range(100)) for it in (both, replica_only))
    engines.fill(ours, f"{ours}; {theirs}; {difference}")
    reads, read_all = [], engines.read_all
    monkeypatch.setattr(engines, "read_all", lambda *args: reads.append(args) or read_all(*args))
    assert engines.mismatches() == {(0, "k7"): what}
    assert len(reads) < 30


def test_string_that_becomes_another_type_after_the_scan_is_still_compared(engines, monkeypatch):
    engines.fill("SET k v", "SET k v")
    read_all = engines.read_all

    async def after_a_write(database, commands):
        if commands[0][0] == b"MGET":
            engines.fill("DEL k; SADD k a", "DEL k; SADD k b")
        return await read_all(database, commands)

    monkeypatch.setattr(engines, "read_all", after_a_write)
    assert engines.mismatches() == {(0, "k"): "value"}


def test_string_that_becomes_another_type_before_it_is_measured_is_still_compared(engines, monkeypatch):
    engines.fill("SET k v", "SET k v")
    read_primary = engines.read_primary

    async def after_a_write(database, commands):
        if (FOR_EACH, b"STRLEN", b"k") in commands:
            engines.fill("DEL k; SADD k a", "DEL k; SADD k b")
        return await read_primary(database, commands)

    monkeypatch.setattr(engines, "read_primary", after_a_write)
    assert engines.mismatches() == {(0, "k"): "value"}


@pytest.mark.parametrize("on_demand", [False, True])
def test_every_page_is_compared_and_only_a_check_on_demand_reads_ahead(engines, monkeypatch, on_demand):
    monkeypatch.setattr(compare, "ON_DEMAND_BATCH_KEYS" if on_demand else "BATCH_KEYS", 20)
    engines.fill(*(f"MSET {' '.join(f'{name} {value}' for name in MANY)}" for value in "vw"))
    read_all, overlapping = engines.read_all, []

    async def slowly(database, commands):
        before = len(engines.commands)
        await asyncio.sleep(0)
        overlapping.extend(engines.commands[before:])
        return await read_all(database, commands)

    monkeypatch.setattr(engines, "read_all", slowly)
    assert engines.mismatches(on_demand) == {(0, name): "value" for name in MANY}
    assert bool(overlapping) == on_demand


def test_the_background_check_of_small_keys_counts_no_keyspace_hits(engines):
    engines.fill("SET a 1; SADD b 2; CONFIG RESETSTAT", "SET a 1; SADD b 2")
    assert engines.mismatches(on_demand=False) == {}
    assert b"keyspace_hits:0\r\nkeyspace_misses:0" in engines.ours.call(b"INFO", b"stats")


def test_a_replica_runs_no_write_and_no_other_debug_command_for_a_peer():
    assert not any(map(is_allowed, [(), (b"DEL", b"k"), (b"DEBUG", b"SLEEP", b"9"), (b"DEBUG",)]))
    assert not is_allowed((FOR_EACH, b"DEL", b"k")) and not is_allowed((FOR_EACH, b"PEXPIRETIME DEL", b"k"))


def test_a_key_is_shown_escaped_and_shortened():
    shown = str(Mismatch(3, b"a\n\x1b\xff" + b"x" * 10_000, "p", ("r1", "r2"), "value"))
    assert shown.startswith(r'key "a\n\x1b\xffxx') and len(shown) < 300
    assert shown.endswith("of database 3 has another value on r1 and r2 than on p")
