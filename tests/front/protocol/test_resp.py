"""The command parser: results do not depend on how the bytes are split, and match a stock Valkey."""

import itertools
import random
import sys
from collections.abc import Iterable
from types import FrameType
from typing import Any

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from azimuth.cluster.front.protocol import resp
from azimuth.cluster.front.protocol.command_table import unknown_command
from azimuth.cluster.front.protocol.resp import (
    Command,
    CommandParser,
    CommandTooLarge,
    ParserLimits,
    ProtocolError,
    encode_command,
    split_inline,
)
from tests.front import fuzz
from tests.support.seeds import first_quick
from tests.support.stock_engine import StockEngine

Outcome = tuple[list[list[bytes]], bytes]  # the commands, and the protocol error (b"" if none)
SMALL = ParserLimits(args_max=50, bulk_bytes_max=2000, inline_bytes_max=200, query_bytes_max=5000)


def parse(chunks: Iterable[bytes], limits: ParserLimits | None = None) -> Outcome:
    """Feed the chunks one by one, and return all commands and the protocol error, if any."""
    parser = CommandParser(limits)
    commands: list[list[bytes]] = []
    for chunk in chunks:
        parser.feed(chunk)
        try:
            while (command := parser.next()) is not None:
                check_raw(command)
                commands.append(command.args)
        except ProtocolError as error:
            parser.feed(b"*1\r\n$4\r\nPING\r\n")
            with pytest.raises(ProtocolError, match="Protocol error"):
                parser.next()
            return commands, error.resp()
    return commands, b""


def parse_and_note_refusals(chunks: Iterable[bytes], limits: ParserLimits) -> list[list[bytes] | str]:
    """Parse the chunks and return the commands. An oversized command is represented by its error text."""
    parser = CommandParser(limits)
    seen: list[list[bytes] | str] = []
    for chunk in chunks:
        parser.feed(chunk)
        while True:
            try:
                command = parser.next()
            except CommandTooLarge as error:
                seen.append(error.text)
                continue
            assert parser.buffered <= limits.command_bytes_max + len(chunk), "what is too large is not kept"
            if command is None:
                break
            check_raw(command)
            seen.append(command.args)
    return seen


def check_raw(command: Command) -> None:
    assert command.args, "a command has a name"
    assert command.raw == encode_command(command.args), "raw is the strict form of what was understood"


def bytewise(data: bytes) -> list[bytes]:
    return [data[i : i + 1] for i in range(len(data))]


def assert_cutting_does_not_matter(data: bytes, cut: int, limits: ParserLimits | None = None) -> Outcome:
    whole = parse([data], limits)
    assert parse([data[:cut], data[cut:]], limits) == whole
    if len(data) < 3000:
        assert parse(bytewise(data), limits) == whole
    return whole


@pytest.mark.parametrize("size", [1, 7, 100, 4096, 10_000])
def test_oversized_command_is_rejected_in_order_and_the_next_is_parsed(size: int) -> None:
    limits = ParserLimits(command_bytes_max=1000)
    at_limit = [b"SET", b"k", b"x" * (1000 - len(encode_command([b"SET", b"k", b"x" * 900])) + 900)]
    assert len(encode_command(at_limit)) == 1000
    ping = [b"PING"]
    commands = [
        ping,
        [b"SET", b"k", b"\r\n$1" * 1000],
        ping,
        at_limit,
        [b"MSET", *[b"some"] * 300, b"x" * 3000],
        [*at_limit[:2], at_limit[2] + b"y"],
        ping,
    ]
    stream = b"".join(encode_command(args) for args in commands)
    chunks = [stream[i : i + size] for i in range(0, len(stream), size)]
    refusal = "command exceeds 1000 bytes; it was not executed"
    expected = [ping, refusal, ping, at_limit, refusal, refusal, ping]
    assert parse_and_note_refusals(chunks, limits) == expected


def test_oversized_command_must_still_be_well_formed() -> None:
    parser = CommandParser(ParserLimits(command_bytes_max=100))
    parser.feed(b"*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$200\r\n" + bytes(150))
    assert parser.next() is None
    assert parser.buffered == 1, "nothing is kept, but the parser is not between two commands"
    parser.feed(bytes(50) + b"xy")
    with pytest.raises(ProtocolError, match="invalid CRLF"):
        parser.next()


# -- without an engine --------------------------------------------------------------------------------

args_strategy = st.lists(
    st.one_of(
        st.binary(max_size=12),
        st.sampled_from([b"", b"\r\n", b"$3\r\nabc\r\n", b"*1\r\n", b"\r", b"\n", b"x" * 5000, b"\r\n" * 40]),
    ),
    min_size=1,
    max_size=6,
)


@given(st.lists(args_strategy, min_size=1, max_size=8), st.data())
@settings(deadline=None)
def test_commands_round_trip_however_they_are_split(commands: list[list[bytes]], data: st.DataObject) -> None:
    stream = b"".join(encode_command(args) for args in commands)
    cuts = sorted(data.draw(st.lists(st.integers(0, len(stream)), max_size=6)))
    chunks = [stream[a:b] for a, b in itertools.pairwise([0, *cuts, len(stream)])]
    assert parse(chunks) == (commands, b"")


@given(st.binary(max_size=300), st.integers(0, 300))
@settings(deadline=None, max_examples=300)
def test_random_bytes_never_raise_anything_else_and_cutting_does_not_matter(data: bytes, cut: int) -> None:
    assert_cutting_does_not_matter(data, cut, SMALL)


PIECES = [
    b"*",
    b"$",
    b"\r\n",
    b"\n",
    b"\r",
    b"0",
    b"1",
    b"2",
    b"3",
    b"-1",
    b"9",
    b"PING",
    b'"',
    b"'",
    b"\\",
    b" ",
]
PIECES += [
    b"\\x41",
    b"\0",
    b"*1\r\n$4\r\nPING\r\n",
    b"*2\r\n$4\r\nECHO\r\n$1\r\n",
    b"x",
    b"+",
    b"\xfe",
    b"\t",
    b"\v",
]
resp_like = st.lists(st.sampled_from(PIECES), max_size=30).map(b"".join)


@pytest.mark.nightly
@given(resp_like, st.integers(0, 200))
@settings(deadline=None, max_examples=600)
def test_almost_resp_never_raises_anything_else_and_cutting_does_not_matter(data: bytes, cut: int) -> None:
    assert_cutting_does_not_matter(data, cut, SMALL)
    assert_cutting_does_not_matter(data, cut)


@pytest.mark.parametrize(
    ("data", "error"),
    [
        (b"*51\r\n", "invalid multibulk length"),
        (b"*1\r\n$2001\r\n", "invalid bulk length"),
        (
            b"*3\r\n$2000\r\n" + b"x" * 2000 + b"\r\n$2000\r\n" + b"x" * 2000 + b"\r\n$2000\r\n",
            "command exceeds 5000",
        ),
        (b"x" * 201, "too big inline request"),
        (b"x" * 201 + b"\r\n", "too big inline request"),
        (b"\0" * 201 + b"\n", "too big inline request"),
        (b"*" + b"1" * 200, "too big mbulk count string"),
        (b"*1\r\n$" + b"1" * 200, "too big bulk count string"),
        (b"POST / HTTP/1.1\r\n", "this is not an HTTP server"),
        (b"Host: example\r\n", "this is not an HTTP server"),
    ],
)
def test_limits_end_the_connection(data: bytes, error: str) -> None:
    commands, reply = assert_cutting_does_not_matter(data, 7, SMALL)
    assert commands == []
    assert reply.startswith(b"-ERR Protocol error: " + error.encode())


def test_line_of_maximum_length_is_accepted() -> None:
    for data in (b"x" * 200 + b"\n", b"x" * 199 + b"\r\n"):
        assert parse(bytewise(data), SMALL)[1] == b""
        assert parse([data], SMALL)[0] == [[data.strip()]]


def test_commands_before_an_error_are_delivered_first() -> None:
    stream = encode_command([b"SET", b"k", b"v"]) + encode_command([b"GET", b"k"]) + b"*1\r\n$-1\r\n"
    commands, error = assert_cutting_does_not_matter(stream, 30)
    assert commands == [[b"SET", b"k", b"v"], [b"GET", b"k"]]
    assert error == b"-ERR Protocol error: invalid bulk length\r\n"


def test_an_error_can_not_smuggle_a_line_into_its_reply() -> None:
    assert parse([b"*1\r\n\r\n"])[1] == b"-ERR Protocol error: expected '$', got ' '\r\n"
    assert parse([b"*1\r\n\xff\r\n"])[1] == b"-ERR Protocol error: expected '$', got '\xff'\r\n"


@pytest.mark.parametrize("odd", first_quick([b"$1\r\n", b"", b"a\r\nb", b"x" * 5000]))
def test_thousands_of_arguments_round_trip_however_they_are_split(odd: bytes) -> None:
    args = [b"DEL", *(b"{tag}%d" % number for number in range(4000))]
    args[2500] = odd
    raw = encode_command(args)
    rng = random.Random(len(odd))
    for _ in range(20):
        parser, found = CommandParser(), []
        data = raw * 3 + b"*1\r\n$4\r\nPING\r\n"
        cuts = sorted(rng.randrange(len(data)) for _ in range(rng.randrange(30)))
        for low, high in zip([0, *cuts], [*cuts, len(data)], strict=True):
            parser.feed(data[low:high])
            while (command := parser.next()) is not None:
                found.append(command)
        assert found == [(args, raw)] * 3 + [([b"PING"], b"*1\r\n$4\r\nPING\r\n")]


def test_a_wrong_length_among_thousands_is_noticed() -> None:
    raw = encode_command([b"DEL", *([b"key"] * 4000)])
    place = raw.index(b"$3", 20_000)
    parser = CommandParser()
    parser.feed(raw[:place] + b"$4" + raw[place + 2 :])
    with pytest.raises(ProtocolError, match="invalid CRLF"):
        parser.next()


def test_declared_lengths_allocate_no_memory() -> None:
    parser = CommandParser()
    parser.feed(b"*1048576\r\n$67108864\r\nx")
    assert parser.next() is None
    assert parser.buffered < 100


def test_buffered_counts_the_unparsed_bytes() -> None:
    parser = CommandParser()
    one = encode_command([b"GET", b"k"])
    parser.feed(one * 3 + b"PING\r\n*2\r\n")
    assert parser.buffered == 3 * len(one) + 10
    for _ in range(3):
        parser.next()
    assert parser.buffered == 10
    assert parser.next() == Command([b"PING"], b"*1\r\n$4\r\nPING\r\n")
    assert parser.next() is None
    assert parser.buffered == 4


def lines_executed(data: bytes, piece: int) -> int:
    """Count the parser's executed lines while it parses one command in reads of `piece` bytes."""
    count = 0

    def trace(frame: FrameType, event: str, argument: Any) -> Any:
        nonlocal count
        if frame.f_code.co_filename != resp.__file__:
            return None
        count += event == "line"
        return trace

    parser = CommandParser()
    last = None
    sys.settrace(trace)
    try:
        for start in range(0, len(data), piece):
            parser.feed(data[start : start + piece])
            last = parser.next()
    finally:
        sys.settrace(None)
    assert last is not None
    assert last.raw == data
    return count


def test_parsing_a_split_command_takes_linear_time() -> None:
    """Count executed lines instead of time: a command four times as large may take four times the work, not
    16."""

    def many(count: int) -> bytes:
        return b"*%d\r\n" % count + b"$3\r\nabc\r\n" * count

    assert lines_executed(many(8000), 4096) < 5 * lines_executed(many(2000), 4096)

    def bulk(size: int) -> bytes:
        return encode_command([b"SET", b"k", b"v" * size])

    assert lines_executed(bulk(4 << 20), 16384) < 5 * lines_executed(bulk(1 << 20), 16384)


# -- inline ---------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("line", "words"),
    [
        (b"", []),
        (b"  \t ", []),
        (b"SET k v", [b"SET", b"k", b"v"]),
        (b'ECHO "a b"', [b"ECHO", b"a b"]),
        (b'ECHO "\\x41\\n\\r\\t\\b\\a\\q\\""', [b"ECHO", b'A\n\r\t\b\aq"']),
        (b'ECHO "\\x4"', [b"ECHO", b"x4"]),
        (b"ECHO 'a\\'b\\n'", [b"ECHO", b"a'b\\n"]),
        (b"ECHO \"a\"b'c'd", [b"ECHO", b"abcd"]),
        (b'ECHO ""', [b"ECHO", b""]),
        (b"ECHO \x0ba\x0c", [b"ECHO", b"a\x0c"]),
        (b'ECHO "a\\"', [b"ECHO", b"a\\"]),
        (b"ECHO 'a\\'", [b"ECHO", b"a\\"]),
        (b'ECHO "abc', None),
        (b"ECHO 'a\\' b", None),
        (b"ECHO 'a'\"b", None),
    ],
)
def test_inline_words(line: bytes, words: list[bytes] | None) -> None:
    assert split_inline(line) == words


# -- against stock Valkey -------------------------------------------------------------------------------

LISTED = [
    b"*-1\r\n",
    b"*0\r\n",
    b"*1\r\n$-1\r\n",
    b"*+1\r\n$4\r\nPING\r\n",
    b"*01\r\n$4\r\nPING\r\n",
    b"*1\r\n$+4\r\nPING\r\n",
    b"*1\r\n$04\r\nPING\r\n",
    b"*1\n$4\nPING\n",
    b"*1\r\n$4\nPING\n\r\n",
    b"*1\rX$4\r\nPING\r\n",
    b"*1\r\n$4\rXPING\r\n",
    b"*1\r\n$4\r\nPINGXX*1\r\n$4\r\nPING\r\n",
    b"*2147483647x\r\n",
    b"*2147483648\r\n",
    b"*9223372036854775807\r\n",
    b"*9223372036854775808\r\n",
    b"*-9223372036854775808\r\n",
    b"*-9223372036854775809\r\n",
    b"*1\r\n$9223372036854775808\r\n",
    b"*1\r\n$9223372036854775808\r\n",
    b"\r\n",
    b"\n",
    b"   \r\n",
    b"*1\r\nx4\r\nPING\r\n",
    b"*1\r\n\r\n",
    b"*1\r\n:4\r\n",
    b"*\r\n",
    b"*-\r\n",
    b"*-0\r\n",
    b"*-01\r\n",
    b"* 1\r\n",
    b"*1 \r\n",
    b"*1\r\n$\r\n",
    b"*1\r\n$ 4\r\n",
    b"*1\r\n$-0\r\n",
    b"*-5x\r\n",
    b"*1\r\r\n",
    b"*x\rX",
    b"*1\r\n$x\rX",
    b"*1\r\nx\rX",
    b"*0\rX",
    b"*1\r\n$0\r\n\r\n",
    b"*1\r\n\xff4\r\n",
    b"*1\r\n\x004\r\n",
    b"+PING\r\n",
    b"$4\r\nPING\r\n",
    b"\tPING\r\n",
    b"\x1fPING\r\n",
    b"PING\0\r\n",
    b"\0\r\n",
    b"A" * 65535 + b"\r\n",
    b'"" x\r\n',
    b'ECHO "a\\x41\\n\\tb"\r\n',
    b"ECHO 'a\\'b\\n'\r\n",
    b'ECHO "abc\r\n',
    b'ECHO "a"b\r\n',
    b'ECHO a"b"\r\n',
    b"ECHO a\rb\r\n",
    b"ECHO a\r\r\n",
    b"ECHO a\0b\r\n",
    b"ECHO '\\'\r\n",
    b'ECHO "\\"\r\n',
]
_PREFIX = b"q"
# Stock Valkey notices that a line is too long only if its end has not arrived, so nothing may follow these.
TOO_LONG = [b"A" * 65537, b"*" + b"1" * 65536, b"*1\r\n$" + b"1" * 65536, b"*1\r\n" + b"x" * 65537]
_END = b"*2\r\n$4\r\nECHO\r\n$7\r\nthe-end\r\n"


def expected_reply(outcome: Outcome) -> bytes:
    """Return Valkey's replies for these parsed commands, each of which is ECHO, PING or unknown."""
    commands, error = outcome
    replies = []
    for args in commands:
        name = args[0].lower()
        if name == b"echo" and len(args) == 2:
            replies.append(b"$%d\r\n%b\r\n" % (len(args[1]), args[1]))
        elif name == b"echo":
            replies.append(b"-ERR wrong number of arguments for 'echo' command\r\n")
        elif name == b"ping" and len(args) == 1:
            replies.append(b"+PONG\r\n")
        elif name == b"ping" and len(args) == 2:
            replies.append(b"$%d\r\n%b\r\n" % (len(args[1]), args[1]))
        elif name == b"ping":
            replies.append(b"-ERR wrong number of arguments for 'ping' command\r\n")
        else:
            replies.append(unknown_command_reply(args))
    return b"".join(replies) + error


def unknown_command_reply(args: list[bytes]) -> bytes:
    return unknown_command(args).resp()


def assert_same_as_valkey(engine: StockEngine, data: bytes, end: bytes = _END) -> None:
    stream = data + end
    with engine.connect() as connection:
        try:
            connection.send(stream)
            connection.end()
        except ConnectionError:
            pass  # the engine closed the connection before everything was sent
        received = connection.receive_all()
    assert expected_reply(parse([stream])) == received, data[:200]


@pytest.mark.parametrize("data", LISTED, ids=lambda data: repr(data[:24]))
def test_listed_forms_are_read_as_stock_valkey_reads_them(valkey: StockEngine, data: bytes) -> None:
    assert_same_as_valkey(valkey, data)


@pytest.mark.parametrize("data", TOO_LONG, ids=lambda data: repr(data[:8]))
def test_lines_that_never_end_are_refused_as_stock_valkey_refuses_them(
    valkey: StockEngine, data: bytes
) -> None:
    assert_same_as_valkey(valkey, data, end=b"")


def test_known_difference_a_byte_ff_stays_in_an_inline_word() -> None:
    """Valkey 9.1.2 silently drops the byte, which loses data, so the parser does not imitate it."""
    assert parse([b"ECHO a\xffb\r\n"]) == ([[b"ECHO", b"a\xffb"]], b"")


# Names of real commands can't arise from these pieces, except for PING and ECHO.
inline_like = st.lists(
    st.sampled_from(
        [b"ECHO ", b'"', b"'", b"\\", b"\\x41", b"\\x4", b" ", b"a", b"\t", b"\v", b"\r", b"q", b"\\n"]
    ),
    max_size=14,
).map(lambda pieces: b"".join(pieces) + b"\r\n")


@given(st.lists(inline_like, min_size=1, max_size=3).map(b"".join))
@settings(
    max_examples=400,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_quotes_are_read_as_stock_valkey_reads_them(valkey: StockEngine, data: bytes) -> None:
    assert_same_as_valkey(valkey, data)


@given(resp_like)
@settings(
    max_examples=600,
    deadline=None,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
def test_almost_resp_is_read_as_stock_valkey_reads_it(valkey: StockEngine, data: bytes) -> None:
    assert_same_as_valkey(valkey, data)


def test_fuzzed_streams_yield_only_commands_or_errors() -> None:
    """Run a small sample of `python -m tests.front.fuzz`."""
    rng = random.Random(20_000)
    ended = {fuzz.judge(fuzz.an_input(rng)) for _ in range(20_000)}
    assert ended == {"commands", "nothing whole", "protocol error"}


def test_command_with_many_arguments_is_parsed_in_steps() -> None:
    parser = CommandParser(in_steps=True)
    words = [b"DEL", *(b"%d" % number for number in range(100_000))]
    parser.feed(encode_command(words))
    steps = 0
    while (command := parser.next()) is None:
        assert parser.has_more
        steps += 1
    assert command.args == words and steps > 10
    assert parser.next() is None and not parser.has_more
