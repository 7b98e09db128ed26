"""Commands whose effects are much larger than the request are limited or refused."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules.effect_guards import CLAIM_BYTES, EXPIRING_FIELD_BYTES_MAX
from azimuth.cluster.front.session.effect_limits import limit_effects, pop_size_check

TABLE = Mock(specs={"hexpire"}, engine_version="Valkey 9.1.2")  # of an engine whose hash fields can expire
TEN_ENTRIES_BYTES = 10 * (CLAIM_BYTES + 20)


def limited(line: str) -> str:
    args = line.encode().split()
    command = limit_effects(Command(args, encode_command(args)), TABLE, TEN_ENTRIES_BYTES)
    assert command.raw == encode_command(command.args)
    assert limit_effects(command, TABLE, TEN_ENTRIES_BYTES) is command, (
        "a command that waited is limited again"
    )
    return b" ".join(command.args).decode()


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("XREADGROUP GROUP g c STREAMS s >", "XREADGROUP GROUP g c COUNT 10 STREAMS s >"),
        ("xreadgroup count 0 group g c streams s >", "xreadgroup count 0 group g c COUNT 10 streams s >"),
        ("XREADGROUP GROUP g c NOACK STREAMS s 0", "XREADGROUP GROUP g c NOACK COUNT 10 STREAMS s 0"),
        ("XREADGROUP GROUP g c COUNT 11 STREAMS s >", "XREADGROUP GROUP g c COUNT 11 COUNT 10 STREAMS s >"),
        (
            "XREADGROUP GROUP g c BLOCK 0 STREAMS s t > >",
            "XREADGROUP GROUP g c BLOCK 0 COUNT 5 STREAMS s t > >",
        ),
        ("XREADGROUP GROUP noack streams STREAMS s >", "XREADGROUP GROUP noack streams COUNT 10 STREAMS s >"),
        ("XAUTOCLAIM s g c 0 0 COUNT 11 JUSTID", "XAUTOCLAIM s g c 0 0 COUNT 11 JUSTID COUNT 10"),
        (
            "XREADGROUP NOACK GROUP g c CLAIM 0 STREAMS s >",
            "XREADGROUP NOACK GROUP g c CLAIM 0 COUNT 10 STREAMS s >",
        ),
        (
            "XREADGROUP GROUP g c NOACK UNKNOWN STREAMS s >",
            "XREADGROUP GROUP g c NOACK UNKNOWN COUNT 10 STREAMS s >",
        ),
        ("XAUTOCLAIM s g c 0 0", "XAUTOCLAIM s g c 0 0 COUNT 10"),
    ],
)
def test_count_is_lowered(line: str, expected: str) -> None:
    assert limited(line) == expected


@pytest.mark.parametrize(
    "line",
    [
        "XREADGROUP GROUP g c COUNT 10 STREAMS s >",
        "XREADGROUP GROUP g c NOACK STREAMS s >",
        "XREADGROUP GROUP g c STREAMS",
        "XREADGROUP GROUP",
        "XREADGROUP COUNT",
        "XAUTOCLAIM s g c 0 0 COUNT 10",
        "XAUTOCLAIM s g c 0 0 COUNT",
        "XCLAIM s g c 0" + " 1-1" * 10,
        "XCLAIM",
    ],
)
def test_small_and_invalid_commands_are_unchanged(line: str) -> None:
    assert limited(line) == line


@pytest.mark.parametrize(
    "line",
    [
        "XCLAIM s g c 0" + " 1-1" * 11,
        "XREADGROUP GROUP g c STREAMS" + " s" * 11 + " >" * 11,
        "XREADGROUP GROUP g c NOACK STREAMS" + " s" * 11 + " 0" * 11,  # logs a new consumer for each stream
    ],
)
def test_a_command_that_cannot_be_limited_is_refused(line: str) -> None:
    with pytest.raises(Err, match="it was not executed"):
        limited(line)


@pytest.mark.parametrize(
    ("line", "is_refused"),
    [
        ("HEXPIRE h 10 NX FIELDS 2 f LONG", True),
        ("HPEXPIREAT fields 10 FIELDS 1 LONG", True),
        ("HGETEX h EX 10 FIELDS 1 LONG", True),
        ("HSETEX h FNX PX 10 FIELDS 2 f v LONG v", True),
        ("HSETEX h EX 10 FIELDS 1 f LONG", False),
        ("HSETEX h FIELDS 1 LONG v", False),
        ("HGETEX h PERSIST FIELDS 1 LONG", False),
        ("HEXPIRE LONG 10 FIELDS 1 f", False),
    ],
)
def test_a_field_with_a_long_name_gets_no_expiry_time(line: str, is_refused: bool) -> None:
    line = line.replace("LONG", "x" * (EXPIRING_FIELD_BYTES_MAX + 1))
    with pytest.raises(Err, match="not executed") if is_refused else nullcontext():
        assert limited(line) == line


def test_only_spop_of_several_members_is_checked() -> None:
    assert pop_size_check([b"SPOP", b"s", b"2"]) is not None
    for count in ([], [b"1"], [b"-5"], [b"many"], [b"2", b"2"]):
        assert pop_size_check([b"SPOP", b"s", *count]) is None
