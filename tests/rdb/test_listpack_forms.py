"""Tests of the two forms of listpacks: the probe, and the conversion of payloads and files."""

import random
from pathlib import Path

import pytest

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.encoding import RdbError, UnknownType, crc64
from azimuth.cluster.rdb.engine_format import EngineFormat, probed_format
from azimuth.cluster.rdb.file_conversion import FileConverter, needs_conversion
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.parser import Parser, Records
from azimuth.cluster.rdb.payload import convert_payload, payload_in_form
from tests.rdb.samples import (
    contents,
    dump,
    fill,
    format_of,
    lengths,
    rdb_file,
    record,
    saved,
    server_of,
    small_hash,
    strings,
)

PADDED, UNPADDED = ListpackForm.PADDED, ListpackForm.UNPADDED
DIRECTIONS = [("valkey", "valkey90"), ("valkey90", "valkey"), ("redis7", "redis8")]


def converted(data, form, seed=0):
    rng, pieces, at = random.Random(seed), [], 0
    while at < len(data):
        pieces.append(data[at : (at := at + rng.choice((1, 7, 9, 5000, 70_000)))])
    return b"".join(FileConverter(form).convert(pieces))


@pytest.mark.process
@pytest.mark.parametrize(
    ("kind", "version", "form"), [("valkey90", 80, PADDED), ("redis7", 10, PADDED), ("redis8", 14, UNPADDED)]
)
def test_probe_finds_what_an_engine_reads(kind, version, form):
    assert format_of(kind) == EngineFormat(version, form)


def test_probe_accepts_an_engine_that_reads_both_forms_and_refuses_one_that_reads_neither():
    functions = dump(81, 0)[1:]
    assert probed_format([functions, b"OK", b"OK"]) == EngineFormat(81, ListpackForm.ANY)
    with pytest.raises(EngineError, match="cannot restore"):
        probed_format([functions, EngineError("refused"), EngineError("refused")])


@pytest.mark.process
@pytest.mark.parametrize(("source_kind", "target_kind"), DIRECTIONS)
def test_files_and_payloads_of_one_server_are_read_by_another(source_kind, target_kind, tmp_path: Path):
    engine = format_of(target_kind)
    with server_of(source_kind, tmp_path) as source, server_of(target_kind, tmp_path) as target:
        fill(source.client, source_kind)
        data, expected = saved(source), contents(source.client)
        assert converted(data, format_of(source_kind).form) == data
        (target.directory / "dump.rdb").write_bytes(converted(data, engine.form))
        target.client.execute_command("DEBUG", "RELOAD", "NOSAVE")
        assert contents(target.client) == expected
        for key in (b"stream", b"padded hash", b"padded list"):
            target.client.restore(
                key, 0, convert_payload(source.client.dump(key), form=engine.form), replace=True
            )
        assert contents(target.client) == expected


@pytest.mark.process
def test_types_of_redis_8_are_kept(tmp_path):
    with server_of("redis8", tmp_path) as server:
        server.client.config_set("rdbcompression", "no")
        fill(server.client, "redis8")
        data, payload = saved(server), server.client.dump("stream")
    assert converted(padded := converted(data, PADDED), UNPADDED) == data != padded
    assert payload_in_form(padded := payload_in_form(payload, PADDED), UNPADDED) == payload != padded


@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize(("old", "new"), [(PADDED, UNPADDED), (UNPADDED, PADDED)])
def test_only_listpacks_and_the_checksum_change(old, new, seed):
    def file(form):
        return rdb_file(80, record(0, b"text", small_hash(old)), record(16, b"hash", small_hash(form)))

    assert converted(file(old), new, seed) == file(new)
    assert converted(file(old) + b"more", new, seed) == file(new) + b"more"
    assert converted(file(old)[:-8] + bytes(8), new, seed) == file(new)[:-8] + bytes(8)
    assert needs_conversion([file(old)], new) and not needs_conversion([file(old)], old)
    assert payload_in_form(dump(80, 16, small_hash(old)), new) == dump(80, 16, small_hash(new))


def test_conversion_does_not_hide_damage():
    data = rdb_file(80, record(16, b"hash", small_hash(PADDED)))
    for damaged in (data.replace(b"xx", b"xy", 1), data[:-9]):
        with pytest.raises(RdbError):
            converted(damaged, UNPADDED)
    payload = dump(80, 16, small_hash(PADDED)).replace(b"xx", b"xy", 1)
    assert payload_in_form(payload, UNPADDED) is payload


def test_rest_of_a_file_with_an_unknown_type_is_copied():
    def file(form):
        return rdb_file(81, record(16, b"hash", small_hash(form)), record(23, b"new", b"anything"))

    assert converted(file(PADDED), UNPADDED) == file(UNPADDED)
    result = converted(file(PADDED).replace(b"anything", b"damaged!"), UNPADDED)
    assert crc64(result[:-8]).to_bytes(8, "little") != result[-8:]


@pytest.mark.parametrize(("version", "opcode"), [(12, 108), (12, 0xF0), (81, 23), (80, 107)])
def test_unknown_opcode_is_reported_without_blaming_a_key(version, opcode):
    with pytest.raises(UnknownType, match=f"^it has the value type or opcode {opcode} at byte 11, which"):
        list(Parser().feed(rdb_file(version, bytes([opcode]), lengths(80), record(0, b"key", strings(b"v")))))


def test_idle_time_of_redis_enterprise_is_skipped():
    key = record(0, b"key", strings(b"v"))
    data = rdb_file(11, b"\x6b", lengths(80), key)
    assert list(Parser().feed(data)) == [Records(0, [b"key"], [key])]
    assert converted(data, UNPADDED) == rdb_file(11, key)
