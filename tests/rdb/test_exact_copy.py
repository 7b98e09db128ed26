"""Tests of the conversion of large keys for slot moves, against a real engine."""

import tracemalloc

import pytest

from azimuth.cluster.rdb import exact_copy, large_values
from azimuth.cluster.rdb.encoding import RdbError, UnknownType
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE, ExactReader
from tests.rdb.samples import (
    ENGINES,
    MODULE_ITEMS,
    compressed_run,
    contents,
    fill,
    rdb_file,
    record,
    saved,
    server_of,
    strings,
)

# By the name of a stream with the entries 1 to 300: the commands that remove some of its pending entries.
REMOVALS = {
    b"whole": [],
    b"trimmed": [("XTRIM", "MAXLEN", 170)],
    b"deleted": [("XDEL", 1, 7, 8, 150, 300)],
    b"both": [("XDEL", 2, 200), ("XTRIM", "MINID", 120)],
    b"emptied": [("XTRIM", "MAXLEN", 0)],
}


def convert(data, chunk_bytes=997, wants=lambda key: True, **options):
    reader = ExactReader(wants, **{"restore_bytes_max": 0, **options})
    while not reader.is_complete:
        yield from reader.feed(data[reader.position : reader.position + chunk_bytes])


def apply(client, events):
    pipeline, staged = client.pipeline(transaction=False), b""
    for event in events:
        for command in event.commands:
            if command[0] == STAGE:
                staged += command[2]
                continue
            if command[0] == RESTORE_STAGED:
                command, staged = [b"RESTORE", command[1], 0, staged], b""
            pipeline.execute_command(*command)
        if event.is_last and event.expire_ms > 0:
            pipeline.pexpireat(event.key, event.expire_ms)
    pipeline.execute()


def stream_state(client, key, ignored):
    """Return the reply of XINFO STREAM FULL, without the fields that begin with one of `ignored`."""

    def pruned(reply):
        if isinstance(reply, dict):
            reply = [word for pair in reply.items() for word in pair]
        if not isinstance(reply, list):
            return reply
        pairs = zip([None, *reply], reply, strict=False)
        return [
            pruned(it) for name, it in pairs if not (isinstance(name, bytes) and name.startswith(ignored))
        ]

    return pruned(client.execute_command(b"XINFO", "STREAM", key, "FULL", "COUNT", 0))


@pytest.mark.process
@pytest.mark.parametrize("kind", ["redis7", *ENGINES])
@pytest.mark.parametrize("groups_fit", [True, False])
def test_stream_keeps_its_groups_and_the_pending_entries_that_were_removed(
    tmp_path, monkeypatch, kind, groups_fit
):
    ignored = (b"radix-tree",)
    if not groups_fit:
        monkeypatch.setattr(exact_copy, "PAYLOAD_BYTES_MAX", 1000)
    with server_of(kind, tmp_path) as server:
        client = server.client
        for name in client.config_get("sanitize-dump-payload"):  # newer engines have no such option
            client.config_set(name, "yes")
        for key, removals in REMOVALS.items():
            client.eval("for n = 1, 300 do redis.call('XADD', KEYS[1], n, 'n', n) end", 1, key)
            for group, count in (("all", 100), ("some", 45)):
                client.xgroup_create(key, group, id="0")
                client.xgroup_createconsumer(key, group, "idle")
                for consumer in ("one", "two", "one"):
                    client.xreadgroup(group, consumer, {key: ">"}, count=count)
            client.xack(key, "all", 7, 121, 250)
            client.xclaim(key, "some", "two", 0, ["8"])
            if kind == "redis8":
                client.execute_command("XNACK", key, "all", "FAIL", "IDS", 2, "9-0", "10-0")
                client.execute_command("XCFGSET", key, "IDMP-DURATION", 5000)
                client.execute_command("XADD", key, "IDMP", "producer", "once", "*", "n", 0)
            for name, *words in removals:
                client.execute_command(name, key, *words)
        expected = {key: stream_state(client, key, ignored) for key in REMOVALS}
        events = list(convert(saved(server)))
        client.flushall()
        apply(client, events)
        for key in REMOVALS:
            assert stream_state(client, key, ignored) == expected[key], key
    assert groups_fit != any(words[0] == STAGE for it in events for words in it.commands)


@pytest.mark.process
@pytest.mark.parametrize("kind", ENGINES)
@pytest.mark.parametrize("restore_bytes_max", [0, 4 << 20])
def test_engine_reads_the_commands_for_its_own_file(tmp_path, kind, restore_bytes_max):
    with server_of(kind, tmp_path) as server:
        client = server.client
        fill(client, kind)
        expected = contents(client)
        if kind == "redis8":
            client.execute_command("ARSET", "array", 70_000, "text", 1, 2.5)
        array, events = (
            client.dump("array"),
            list(convert(saved(server), restore_bytes_max=restore_bytes_max)),
        )
        client.flushall()
        apply(client, events)
        assert client.dump("array") == array
        client.delete("array")
        assert contents(client) == expected
        assert kind != "redis8" or client.xinfo_stream("idempotent")["iids-tracked"] == 1


@pytest.mark.parametrize(
    ("version", "before"), [(81, record(23, b"other", b"new")), (14, b"\xf3\1meta" + MODULE_ITEMS)]
)
def test_file_with_an_unknown_type_or_an_omission_is_left_to_dump(version, before):
    with pytest.raises(UnknownType):
        list(convert(rdb_file(version, before, record(0, b"key", strings(b"value")))))


@pytest.mark.process
@pytest.mark.parametrize(
    ("policy", "option", "restore_bytes_max"),
    [("lru", b"IDLETIME", 0), ("lfu", b"FREQ", 0), ("lfu", b"FREQ", 500)],
)
def test_every_encoding_is_replaced_and_gets_its_eviction_statistics(
    tmp_path, policy, option, restore_bytes_max
):
    with server_of("valkey", tmp_path) as server, server.client.client() as client:
        client.config_set("maxmemory", "1gb", "maxmemory-policy", f"allkeys-{policy}", "lfu-decay-time", 0)
        fill(client, "valkey")
        expected, data = contents(client), saved(server)
        client.mset(dict.fromkeys(expected, "replaced"))
        server.client.client_no_touch("ON")  # the pipeline reuses this connection
        apply(
            client,
            convert(data, restore_options=lambda key: [option, b"200"], restore_bytes_max=restore_bytes_max),
        )
        assert [key for key in expected if client.execute_command(b"OBJECT", option, key) < 199] == []
        assert contents(client) == expected


def test_compressed_string_is_converted_in_bounded_memory():
    size = 264 * 30_000 + 1
    data = rdb_file(11, record(0, b"long", compressed_run(size)))
    tracemalloc.start()
    appended = sum(
        it[2].count(b"x") for event in convert(data) for it in event.commands if it[0] == b"APPEND"
    )
    peak = tracemalloc.get_traced_memory()[1]
    tracemalloc.stop()
    assert appended == size - large_values.BATCH_BYTES and peak < size // 2


def test_truncated_file_raises():
    with pytest.raises(RdbError, match="truncated"):
        list(convert(rdb_file(11, record(0, b"key", strings(b"value")))[:-3]))
