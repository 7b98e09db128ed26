"""Tests of converting RDB files to commands, against real servers on both sides."""

import random
import tracemalloc

import pytest

from azimuth.cluster.rdb import large_values
from azimuth.cluster.rdb.commands import CommandReader, KeyCommands
from azimuth.cluster.rdb.encoding import RdbError, encode_time
from azimuth.cluster.rdb.parser import Aux, Library, ModuleData, Refused
from tests.backups.stock_server import LIBRARY
from tests.rdb.samples import (
    AT_MS,
    BINARIES,
    ENCODED,
    MODULE_ITEMS,
    compressed_run,
    contents,
    fill,
    format_of,
    in_database,
    lengths,
    module_id,
    rdb_file,
    record,
    saved,
    server_of,
    strings,
)

AS_RESTORE, AS_COMMANDS = 4 << 20, 0
STRING = record(0, b"after", strings(b"v"))


@pytest.fixture(scope="module")
def engine(tmp_path_factory):
    with server_of("valkey", tmp_path_factory.mktemp("to")) as server:
        yield server


@pytest.fixture(scope="module", params=BINARIES)
def source(request, tmp_path_factory):
    """Return a real server's file, and the contents of its database 0."""
    with server_of(request.param, tmp_path_factory.mktemp("from")) as server:
        fill(server.client, request.param)
        in_database(server, 3).set("elsewhere", 3)
        return saved(server), contents(server.client)


def read(data, size=1 << 16, **options):
    reader = CommandReader(**options)
    events = [event for at in range(0, len(data), size) for event in reader.feed(data[at : at + size])]
    reader.parser.finish()
    return events


def apply(engine, events):
    engine.client.flushall()
    pipeline = engine.client.pipeline(transaction=False)
    for event in events:
        if isinstance(event, KeyCommands):
            for name, *words in ([b"SELECT", event.database], *event.commands):
                pipeline.execute_command(name, *words)
    pipeline.select(0).execute()
    return contents(engine.client)


@pytest.mark.process
@pytest.mark.parametrize("bytes_max", [AS_RESTORE, AS_COMMANDS])
def test_commands_recreate_every_key_of_a_real_server(source, engine, bytes_max):
    data, expected = source
    events = read(data, restore_bytes_max=bytes_max, engine=format_of("valkey"))
    found = apply(engine, events)
    assert found.keys() == expected.keys()
    for key in expected:
        assert found[key] == expected[key], key
    assert in_database(engine, 3).get("elsewhere") == b"3"
    assert Library(LIBRARY.encode()) in events and Aux(b"redis-bits", b"64") in events
    assert sum(isinstance(it, KeyCommands) and it.is_last for it in events) == len(expected) + 1


@pytest.mark.process
@pytest.mark.parametrize("kind", ["valkey90", "redis8"])
def test_commands_suit_another_engine(source, kind, tmp_path):
    data, expected = source
    with server_of(kind, tmp_path) as engine:
        assert apply(engine, read(data, engine=format_of(kind))) == expected


@pytest.mark.process
def test_events_do_not_depend_on_where_the_file_is_cut(source):
    data, _ = source
    assert read(data, 13) == read(data, 1000) == read(data, len(data))


@pytest.mark.process
@pytest.mark.parametrize("bytes_max", [AS_RESTORE, AS_COMMANDS])
@pytest.mark.parametrize("name", ENCODED)
def test_encodings_of_other_releases_are_converted(engine, name, bytes_max):
    data, expected = ENCODED[name]
    ((_, value),) = apply(engine, read(data, 1, restore_bytes_max=bytes_max)).values()
    if name == "stream 1":
        value = (*value[:2], value[2][b"g"][3])
    assert (list(map(tuple, value)) if "scores" in name or "zset" in name else value) == expected


def test_expiry_in_seconds_is_converted():
    (event,) = read(rdb_file(2, b"\xfd" + (2_000_000_000).to_bytes(4, "little"), STRING))
    assert event.expire_ms == 2_000_000_000_000 and event.commands[0][-2:] == [b"PXAT", b"2000000000000"]


@pytest.mark.process
@pytest.mark.parametrize("bytes_max", [AS_RESTORE, AS_COMMANDS])
def test_redis_8_arrays_are_refused_and_released_entries_stay_pending(engine, tmp_path, bytes_max):
    with server_of("redis8", tmp_path) as server:
        run = server.client.execute_command
        run("ARSET", "array", 0, "short", 1, 3.5, "a string that is longer than seven bytes")
        run("ARINSERT", "with position", "x")
        for n in (1, 2, 3):
            run("XADD", "stream", n, "a", n)
        run("XGROUP", "CREATE", "stream", "g", 0)
        server.client.xreadgroup("g", "me", {"stream": ">"})
        run("XNACK", "stream", "g", "FAIL", "IDS", 2, 3, 1)
        events = read(saved(server), 5, restore_bytes_max=bytes_max)
    assert {it.key for it in events if isinstance(it, Refused)} == {b"array", b"with position"}
    assert apply(engine, events).keys() == {b"stream"}
    pending = engine.client.xpending_range("stream", "g", "-", "+", 9)
    assert [it["consumer"] for it in pending] == [b"", b"me", b""]
    assert engine.client.xautoclaim("stream", "g", "you", 3_600_000, justid=True) == [b"1-0", b"3-0"]


def test_module_data_passes_only_if_the_cluster_has_the_module():
    aux = b"\xf7" + module_id("ReJSON-RL") + b"\2\2" + MODULE_ITEMS
    data = rdb_file(12, aux, record(7, b"doc", module_id("ReJSON-RL"), MODULE_ITEMS), STRING)
    reader = CommandReader()
    refused, after = reader.feed(data)
    assert refused.key == b"doc" and "module type ReJSON-RL" in refused.reason and after.key == b"after"
    assert "ReJSON-RL" in reader.parser.omissions[0]
    kept, document, _ = read(data, 1, module_types={"ReJSON-RL"})
    assert kept == ModuleData("ReJSON-RL", aux)
    assert document.commands[0][3].startswith(b"\7" + module_id("ReJSON-RL") + MODULE_ITEMS)


@pytest.mark.parametrize(("size", "expire_ms"), [(65_473, AT_MS), (65_737, AT_MS), (65_737, 0)])
def test_expiring_field_with_a_long_name_is_refused(size, expire_ms):
    field = compressed_run(size) + strings(b"v")
    for data in (
        rdb_file(80, record(22, b"k", lengths(1), field, encode_time(expire_ms or -1))),
        rdb_file(12, record(24, b"k", encode_time(AT_MS), lengths(1, bool(expire_ms)), field)),
    ):
        (event,) = read(data, 100)
        assert isinstance(event, Refused) == (size > 64 << 10 and expire_ms > 0)


def test_string_above_the_engines_limit_is_refused(monkeypatch):
    monkeypatch.setattr(large_values, "VALUE_BYTES_MAX", 1000)
    data = rdb_file(9, record(0, b"big", compressed_run(2641)), STRING)
    refused, after = read(data, 7, restore_bytes_max=10)
    assert isinstance(refused, Refused) and refused.key == b"big" and after.key == b"after"


@pytest.mark.parametrize("bytes_max", [AS_RESTORE, AS_COMMANDS])
def test_unwanted_key_is_reported_once_and_not_decoded(bytes_max):
    data = rdb_file(9, record(11, b"other", strings(b"not an intset")), STRING)
    other, after = read(data, restore_bytes_max=bytes_max, wants=b"after".__eq__)
    assert (other.key, other.commands, other.is_last) == (b"other", [], True) and after.commands


def test_empty_collection_is_skipped():
    assert [event.key for event in read(rdb_file(9, record(2, b"empty", lengths(0)), STRING))] == [b"after"]


def test_memory_is_bounded_for_one_huge_key():
    reader, chunk = CommandReader(restore_bytes_max=1 << 18), strings(b"x" * 4000) * 16
    list(reader.feed(b"REDIS0009" + record(1, b"huge", lengths(16 * 400))))
    tracemalloc.start()
    elements = sum(len(it[2:]) for _ in range(400) for event in reader.feed(chunk) for it in event.commands)
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert elements == 16 * 400 and peak < 2 << 20


def test_bytes_after_the_end_are_kept():
    reader = CommandReader()
    list(reader.feed(rdb_file(11, STRING) + b"*1\r\n"))
    assert reader.parser.is_complete and reader.parser.rest == b"*1\r\n"


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"", "not an RDB file"),
        (b"*3\r\n$3\r\nSET\r\n", "not an RDB file"),
        (rdb_file(18), "RDB version 18"),
        (b"REDIS0080", "RDB version 80"),
        (rdb_file(11, STRING)[:-3], "truncated"),
        (rdb_file(11, STRING).replace(b"after", b"After"), "checksum"),
        (rdb_file(14, record(77, b"new")), "value type or opcode 77 at byte 11"),
        (rdb_file(80, record(24, b"new")), "value type or opcode 24 at byte 11"),
        (rdb_file(80, b"\xf3"), "slots were moving"),
        (rdb_file(8, record(6, b"k", module_id("hellotype"))), "key 'k': .* hellotype"),
    ],
)
def test_unreadable_file_raises_with_the_cause(data, message):
    with pytest.raises(RdbError, match=message):
        read(data, 3)


@pytest.mark.parametrize("name", ENCODED)
def test_damaged_file_raises_nothing_but_rdb_error(name):
    data, rng, failures = ENCODED[name][0], random.Random(name), 0
    for _ in range(150):
        damaged = bytearray(data)
        damaged[rng.randrange(9, min(len(data), 150))] = rng.choice(
            (rng.randrange(256), 0x80, 0x81, 0xC3, 0xFF)
        )
        try:
            read(bytes(damaged), restore_bytes_max=rng.choice((AS_RESTORE, AS_COMMANDS)))
        except RdbError:
            failures += 1
    assert failures
