"""Tests of converting DUMP payloads."""

import sys

import pytest

from azimuth.cluster.rdb.encoding import RdbError, encode_time
from azimuth.cluster.rdb.payload import conversion, convert_payload
from tests.rdb.samples import (
    AT_MS,
    BINARIES,
    MODULE_ITEMS,
    compressed_run,
    contents,
    dump,
    fill,
    format_of,
    lengths,
    listpack,
    module_id,
    server_of,
    strings,
)
from tests.support.seeds import first_quick

LONG_FIELD = compressed_run(65_737) + strings(b"v")


@pytest.mark.process
@pytest.mark.parametrize("kind", BINARIES)
def test_every_payload_of_a_real_server_can_be_restored(kind, tmp_path_factory):
    with (
        server_of(kind, tmp_path_factory.mktemp("from")) as source,
        server_of("valkey", tmp_path_factory.mktemp("to")) as target,
    ):
        fill(source.client, kind)
        form = format_of("valkey").form
        for key in source.client.keys("*"):
            payload, expire_ms = source.client.dump(key), max(source.client.pexpiretime(key), 0)
            converted = convert_payload(payload, form=form)
            assert converted is payload or kind != "valkey"
            target.client.restore(key, expire_ms, converted, absttl=True)
        assert contents(target.client) == contents(source.client)


@pytest.mark.parametrize(
    "payload",
    [b"", b"\x16", dump(99, 0, strings(b"v")), dump(14, 0, strings(b"v"))[:-1] + b"?", dump(81, 23, b"new")],
)
def test_payload_that_only_the_engine_can_judge_is_unchanged(payload):
    assert convert_payload(payload) is payload


@pytest.mark.parametrize(
    ("payload", "message"),
    [
        (dump(80, 22, lengths(1), LONG_FIELD, encode_time(AT_MS)), "exceeds 65536 bytes"),
        (dump(11, 22, lengths(1), LONG_FIELD, encode_time(AT_MS)), "exceeds 65536 bytes"),
        (dump(12, 24, encode_time(AT_MS), lengths(1, 1), LONG_FIELD), "exceeds 65536 bytes"),
        (dump(12, 25, encode_time(AT_MS), compressed_run(264 * 20_000 + 1)), "listpack of more than"),
        (dump(12, 25, encode_time(AT_MS), listpack(b"a", b"b", b"soon")), "no valid expiry"),
        (dump(12, 24, encode_time(AT_MS), lengths(2, 1), strings(b"a", b"b")), "incomplete"),
        (dump(14, 28, lengths(1, 0, 0, 0), strings(b"x")), "array"),
        (dump(13, 243, b"\1meta"), "incomplete"),
        (dump(14, 7, module_id("vectorset"), MODULE_ITEMS), "module type vectorset"),
    ],
)
def test_payload_is_refused_with_the_reason(payload, message):
    with pytest.raises(RdbError, match=message):
        convert_payload(payload, module_types={"ReJSON-RL"})


def test_key_metadata_is_left_out():
    payload = dump(13, 243, b"\1meta", MODULE_ITEMS, b"\0", strings(b"v"))
    assert convert_payload(payload) == dump(10, 0, strings(b"v"))


def test_redis_engine_keeps_its_own_types():
    payload = dump(12, 25, encode_time(AT_MS), listpack(b"a", b"b", AT_MS))
    with pytest.raises(StopIteration) as done:
        next(conversion(payload, keeps_redis_types=True))
    assert done.value.value is payload


def test_large_payload_is_converted_in_steps():
    fields = (lengths(1) + strings(b"%d" % n, b"v") for n in range(30_000))
    assert len(list(conversion(dump(12, 24, encode_time(AT_MS), lengths(30_000), *fields)))) > 2


MANY = 20_000
NO_ENTRIES = lengths(0, *[0] * 8)  # the start of a stream: its nodes and its state
GROUP = NO_ENTRIES + lengths(1) + strings(b"g") + lengths(0, 0, 0, 0)  # one group, up to its consumers
NO_PRODUCERS = lengths(0, 0, 0, 0, 0)


def stream_with_producers(count, producers):
    return dump(13, 26, NO_ENTRIES, lengths(0, 0, 0, count), producers, lengths(0, 0))


def stream_with_released(ids):
    return dump(14, 27, GROUP, lengths(0, len(ids)), *ids, NO_PRODUCERS)


LONG_LOOPS = {
    "template names": lambda: dump(15, 31, lengths(1, MANY), strings(b"n") * MANY, strings(b"v") * MANY),
    "packed template": lambda: dump(
        15, 29, lengths(0), listpack(*[b"n"] * MANY), listpack(b"0", *[b"v"] * MANY)
    ),
    "producers": lambda: stream_with_producers(MANY, (strings(b"p") + lengths(0)) * MANY),
    "ids of one producer": lambda: stream_with_producers(
        1, strings(b"p") + lengths(MANY) + (strings(b"i" * 20) + lengths(1, 1)) * MANY
    ),
    "consumers": lambda: dump(
        14, 27, GROUP, lengths(MANY), (strings(b"c") + bytes(17)) * MANY, lengths(0), NO_PRODUCERS
    ),
    "released entries": lambda: stream_with_released([n.to_bytes(16) for n in range(2 * MANY)]),
    "key metadata": lambda: dump(13, 243, lengths(MANY), b"meta\0" * MANY, b"\0", strings(b"v")),
    "items of key metadata": lambda: dump(13, 243, b"\1meta", b"\2\2" * MANY, b"\0\0", strings(b"v")),
}


def most_calls_in_a_step(payload):
    """Convert `payload`, and return the largest share of all function calls that one step has made."""
    calls = [0]

    def count(*event):
        calls[-1] += 1

    previous = sys.getprofile()
    sys.setprofile(count)
    try:
        for _ in conversion(payload):
            calls.append(0)
    finally:
        sys.setprofile(previous)
    return max(calls) / sum(calls)


@pytest.mark.parametrize("case", first_quick(LONG_LOOPS))
def test_no_part_of_a_large_payload_is_parsed_in_one_step(case):
    assert most_calls_in_a_step(LONG_LOOPS[case]()) < 0.2


def test_array_is_refused_without_reading_all_elements():
    with pytest.raises(RdbError, match="array"):  # the damaged last element is not reached
        convert_payload(
            dump(14, 28, lengths(5 * MANY + 1, 0), (lengths(0, 0) + strings(b"x")) * 5 * MANY, b"\xbf")
        )


def test_many_released_entries_stay_sorted():
    ids = [n.to_bytes(16) for n in range(10_000)]
    assert convert_payload(stream_with_released(ids[::-1]))[:-10].endswith(b"".join(ids))
