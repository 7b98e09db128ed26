"""The Python parser gives the same results however the bytes are split into reads."""

import random

import pytest

from azimuth.cluster.front.protocol.resp import CommandParser, CommandTooLarge, ParserLimits, encode_command
from tests.front import fuzz
from tests.support.command_streams import TINY, parse_reads, random_reads, random_values
from tests.support.seeds import seeds


def expected_result(args: list[bytes]) -> list[bytes] | str:
    if len(args) > TINY.command_args_max:
        return f"command exceeds {TINY.command_args_max} arguments; it was not executed"
    if len(encode_command(args)) > TINY.command_bytes_max:
        return f"command exceeds {TINY.command_bytes_max} bytes; it was not executed"
    return args


@pytest.mark.parametrize("seed", seeds(3, 40))
def test_every_split_gives_the_commands_that_were_sent(seed: int) -> None:
    rng = random.Random(seed)
    commands = [[b"RPUSH", b"k", *random_values(rng)] for _ in range(8)]
    stream = b"".join(map(encode_command, commands))
    expected = [expected_result(args) for args in commands], True
    for cut in range(0, len(stream), 1 + len(stream) // 700):
        assert parse_reads([stream[:cut], stream[cut:]], TINY) == expected
    for _ in range(30):
        assert parse_reads(random_reads(stream, rng), TINY) == expected
    assert parse_reads([bytes([byte]) for byte in stream], TINY) == expected


@pytest.mark.parametrize("seed", seeds(2, 20))
def test_a_split_stream_with_errors_gives_the_result_of_the_unsplit_stream(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(1000):
        stream = b"".join(fuzz.an_input(rng))
        assert parse_reads(random_reads(stream, rng), TINY) == parse_reads([stream], TINY), stream


def test_the_parser_is_not_between_commands_while_it_discards_one() -> None:
    stream = encode_command([b"RPUSH", b"k", b"x" * 200, b"", b"del victim"])
    for cut in range(1, len(stream)):
        assert parse_reads([stream[:cut]], TINY) == ([], False)


def test_new_limits_apply_to_the_next_command_of_the_same_read() -> None:
    large = [b"SET", b"k", b"x" * 200]
    parser = CommandParser()
    parser.feed(encode_command(large) * 3)
    assert parser.next().args == large
    parser.limit(TINY)
    with pytest.raises(CommandTooLarge):
        parser.next()
    parser.limit(ParserLimits())
    assert parser.next().args == large


def test_a_refused_command_stays_refused_when_the_limits_are_raised() -> None:
    stream = encode_command([b"SET", b"k", b"x" * 200, b"GET"])
    parser = CommandParser(TINY)
    parser.feed(stream[:150])
    assert parser.next() is None
    parser.limit(ParserLimits())
    parser.feed(stream[150:])
    with pytest.raises(CommandTooLarge):
        parser.next()


def test_a_flood_of_empty_commands_is_read_in_steps() -> None:
    parser = CommandParser(in_steps=True)
    parser.feed(b"\r\n*0\r\n" * 10_000)
    assert parser.next() is None and parser.has_more
