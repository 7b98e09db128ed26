"""The RESP protocol: parses client commands, splits engine replies at their boundaries, and encodes the
front's own replies.

`CommandParser` accepts what stock Valkey 9.1 accepts and rejects the rest with Valkey's error messages; a
differential test checks this. It is one resumable state machine, so its results do not depend on how the
bytes are split into reads. It never allocates memory for a declared length before the bytes arrive.

`Command.raw` is a strict RESP2 array of bulk strings: the bytes as received, or the re-encoded form of an
inline command.

Deliberate differences from stock Valkey:

* A command with too many bytes or arguments (`ParserLimits`) is discarded and rejected, also beyond
  the 512 MB and 1 GB at which Valkey closes the connection.
* The first line of an HTTP header (`POST`, `Host:`) gets an error before the connection is closed, where
  Valkey only closes it. The reason is the same: a browser must not be tricked into sending commands.
* Inline quoting follows 9.1 regardless of the engine, which only ever sees arrays. A byte 0xFF in an inline
  word is kept, whereas 9.1.2 drops it.

`reply_end` and `ReplySplitter` find where replies end and do not check their contents. Streamed RESP3 types
(`$?`, `*?`) are not supported, because no engine sends them.
"""

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from enum import Enum, auto
from functools import cache
from io import BytesIO
from typing import Any, Final, NamedTuple

import hiredis

from azimuth.cluster.errors import Err

CRLF: Final = b"\r\n"
OK: Final = b"+OK\r\n"
INT_MAX: Final = 2**31 - 1
INT64_MAX: Final = 2**63 - 1


class ProtocolError(Err):
    """The error for input that is not valid RESP. Reply with `resp()`, then close the connection: later bytes
    cannot be parsed."""

    def __init__(self, text: str) -> None:
        super().__init__(f"Protocol error: {text}")


class CommandTooLarge(Err):
    """A command that exceeded a limit. It was read to its end and discarded; the connection stays usable."""

    name = b""  # of the command, in lower case; empty if the name itself is too long

    def __init__(self, limit: int, unit: str, way_out: str = "") -> None:
        super().__init__(f"command exceeds {limit} {unit}; it was not executed{way_out and ': '}{way_out}")


class Command(NamedTuple):
    """One command of a client."""

    args: list[bytes]  # at least one
    raw: bytes  # `args`, encoded as a strict RESP2 array of bulk strings

    @property
    def parsed_bytes(self) -> int:
        """An estimate of the memory of `args`."""
        return len(self.raw) + ARGUMENT_OVERHEAD_BYTES * len(self.args)


# One log entry must reach the other zones without delaying heartbeats for an election timeout, even on a busy
# machine. benchmarks/large_values.py measures that.
COMMAND_BYTES_MAX: Final = 8 << 20
ARGUMENT_OVERHEAD_BYTES: Final = 64  # the memory of a parsed argument and its reference, besides its bytes


@dataclass(frozen=True, slots=True)
class ParserLimits:
    """The limits on one command."""

    # Beyond these, the input is a protocol error, which ends the connection. After login, only a length that
    # no client can have meant exceeds a limit on size.
    args_max: int = INT_MAX
    bulk_bytes_max: int = 1 << 40  # one argument; a greater length is garbage, and skipping would never end
    inline_bytes_max: int = 64 << 10  # one line: an inline command, or a length
    query_bytes_max: int = INT64_MAX
    # Beyond these, the command is discarded and refused.
    command_bytes_max: int = COMMAND_BYTES_MAX
    command_args_max: int = 1 << 20


# Short lengths in their only valid form: no plus sign, no leading zero, no blank. `_integer` reads the rest.
_SIZES: Final = {b"%d" % size: size for size in range(4096)}
_STRICT_INTEGER: Final = re.compile(rb"-?[1-9][0-9]{0,18}|0")
_NAME_BYTES_MAX: Final = 32  # a name of up to this size is read even if its command is too large
_STEPS_MAX: Final = 2000  # parser steps per call, two for each argument: 1 to 2 ms
_SLICE_BYTES_MAX: Final = 64 << 10  # a longer part of the input is copied through a view
_PIECE_BYTES: Final = 16 << 10  # how much input hiredis gets at a time
_ASTERISK: Final = ord("*")
_DOLLAR: Final = ord("$")


class _State(Enum):
    """What the parser expects next."""

    COMMAND = auto()  # `*count`, or an inline command
    LENGTH = auto()  # `$length` of an argument
    ARGUMENT = auto()  # the bytes of an argument, and CRLF
    FAILED = auto()  # nothing: there was a protocol error


_COMMAND, _LENGTH, _ARGUMENT, _FAILED = _State


class CommandParser:
    """A state machine that turns one client's bytes into commands.

    Call `feed` with each read, then `next` until it returns None. Only `next` changes the state, and it never
    reads beyond the command that it returns.

    | state | reads | next state |
    |---|---|---|
    | COMMAND | an inline command, an empty line, `*0` | COMMAND |
    | COMMAND | `*count` | LENGTH |
    | LENGTH | `$length` | ARGUMENT |
    | ARGUMENT | an argument | LENGTH, or COMMAND after the last one |
    | any | anything else | FAILED |

    A command that is too large goes through the same states, but its bytes are discarded as they are read.
    """

    __slots__ = (
        "_args",
        "_args_left",
        "_argument_bytes_left",
        "_buffer",
        "_discarded_bytes",
        "_error",
        "_in_steps",
        "_limits",
        "_position",
        "_state",
        "has_more",
        "memory_bytes_max",
    )

    def __init__(self, limits: ParserLimits | None = None, *, in_steps: bool = False) -> None:
        """Create a parser for one client's commands. With `in_steps`, each call of `next` does a bounded
        amount of work. If it stops early, it returns None and sets `has_more`; the caller must then call it
        again without waiting for more input."""
        self.has_more = False
        self.memory_bytes_max = INT64_MAX  # a command that would raise `memory_bytes` beyond it is too large
        self._in_steps = in_steps
        self._limits = limits or ParserLimits()
        self._buffer = bytearray()  # starts with the current command, less what was discarded of it
        self._state = _COMMAND
        self._position = 0  # of the first unread byte in the buffer
        self._args: list[bytes] = []
        self._args_left = 0
        self._argument_bytes_left = 0
        self._discarded_bytes = 0
        self._error: CommandTooLarge | ProtocolError | None = None  # raised in place of the current command

    def limit(self, limits: ParserLimits) -> None:
        """Replace the parser's size limits. The new limits apply to all input that has not been parsed
        yet."""
        self._limits = limits

    @property
    def buffered(self) -> int:
        """The number of received bytes that have not been parsed into commands yet.

        It is at least 1 in the middle of a command, even if the bytes were discarded because the command is
        too large. So 0 means that the input is between commands, where another parser can take over the
        connection.
        """
        return len(self._buffer) or int(self._state is not _COMMAND)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the unparsed input, and of the current command's arguments so far."""
        return len(self._buffer) + self._position + ARGUMENT_OVERHEAD_BYTES * len(self._args)

    @property
    def missing_bytes(self) -> int:
        """The number of bytes that must still arrive for the current argument, unless it is discarded."""
        if self._state is not _ARGUMENT or self._error is not None:
            return 0
        return max(0, self._position + self._argument_bytes_left - len(self._buffer))

    def peek(self, start: int, end: int) -> bytes:
        """Return the `buffered` bytes from `start` to `end`."""
        return bytes(self._buffer[start:end])

    def feed(self, data: bytes) -> None:
        """Add bytes from the client. They are ignored after a protocol error."""
        if self._state is not _FAILED:
            self._buffer += data

    def next(self) -> Command | None:
        """Return the next command, or None if it is incomplete.

        Raises CommandTooLarge in place of a command that exceeds a limit. Raises ProtocolError for invalid
        input, and again on every later call.
        """
        self.has_more = False
        steps = 0
        while steps < _STEPS_MAX or not self._in_steps:
            steps += 1
            state = self._state
            if state is _LENGTH:
                if not self._read_length():
                    return None
            elif state is _ARGUMENT:
                if not self._read_argument():
                    return None
                if not self._args_left:
                    return self._finish_command()
            elif state is _FAILED:
                assert self._error is not None
                raise self._error
            elif not self._buffer:
                return None
            elif self._buffer[0] == _ASTERISK:
                if not self._read_count():
                    return None
            elif (words := self._read_inline()) != []:
                return None if words is None else Command(words, encode_command(words))
        self.has_more = True
        return None

    def _read_count(self) -> bool:
        """Read the `*count` line that starts a command. Returns False if the line is incomplete."""
        count = self._read_number(_ASTERISK, "too big mbulk count string", "invalid multibulk length")
        if count is None:
            return False
        if count > self._limits.args_max:
            raise self._fail("invalid multibulk length")
        if count <= 0:  # Valkey ignores `*0` and `*-1`
            self._consume()
            return True
        self._args_left = count
        self._state = _LENGTH
        return True

    def _read_length(self) -> bool:
        """Read the `$length` line of an argument. Returns False if the line is incomplete."""
        length = self._read_number(_DOLLAR, "too big bulk count string", "invalid bulk length")
        if length is None:
            return False
        limits = self._limits
        if not 0 <= length <= limits.bulk_bytes_max:
            raise self._fail("invalid bulk length")
        command_bytes = self._discarded_bytes + self._position + length + 2
        if command_bytes > limits.query_bytes_max:
            raise self._fail(f"command exceeds {limits.query_bytes_max} bytes")
        if self._error is None and (self._args or self._args_left == 1 or length > _NAME_BYTES_MAX):
            count, error = len(self._args) + self._args_left, None
            if count > limits.command_args_max:
                error = CommandTooLarge(limits.command_args_max, "arguments")
            elif command_bytes > limits.command_bytes_max:
                error = CommandTooLarge(limits.command_bytes_max, "bytes")
            elif command_bytes + self._position + ARGUMENT_OVERHEAD_BYTES * count > self.memory_bytes_max:
                way_out = "send fewer or shorter arguments, or raise the clients' memory budget"
                error = CommandTooLarge(self.memory_bytes_max, "bytes of memory", way_out)
            if error is not None:
                error.name = self._args[0][:_NAME_BYTES_MAX].lower() if self._args else b""
                self._error, self._args = error, []
        self._argument_bytes_left = length
        self._state = _ARGUMENT
        return True

    def _read_argument(self) -> bool:
        """Read an argument and its CRLF. Returns False if they are incomplete."""
        buffer = self._buffer
        if self._error is not None:
            arrived = min(self._argument_bytes_left, len(buffer) - self._position)
            self._argument_bytes_left -= arrived
            self._position += arrived
            self._discarded_bytes += self._position
            self._consume()
        end = self._position + self._argument_bytes_left
        if len(buffer) < end + 2:
            return False
        if buffer[end] != 0x0D or buffer[end + 1] != 0x0A:
            raise self._fail("invalid CRLF in request")
        if self._error is None:
            self._args.append(_copy(buffer, self._position, end))
        self._position = end + 2
        self._args_left -= 1
        self._state = _LENGTH
        return True

    def _finish_command(self) -> Command:
        """Return the command whose last argument was just read. Raises CommandTooLarge if the command
        exceeded a size limit."""
        command, error = Command(self._args, _copy(self._buffer, 0, self._position)), self._error
        self._consume()
        self._state, self._args, self._discarded_bytes, self._error = _COMMAND, [], 0, None
        if error is not None:
            raise error
        return command

    def _read_inline(self) -> list[bytes] | None:
        """Read one line and return its words, which may be none. Returns None if the line is incomplete."""
        buffer, line_max = self._buffer, self._limits.inline_bytes_max
        end = buffer.find(b"\n", 0, line_max + 1)
        # Valkey searches the line as a C string: a NUL hides whatever follows it.
        if end < 0 or buffer.find(b"\0", 0, end) >= 0:
            if len(buffer) > line_max:
                raise self._fail("too big inline request")
            return None
        words = split_inline(bytes(buffer[:end]).removesuffix(b"\r"))
        if words is None:
            raise self._fail("unbalanced quotes in request")
        if words and words[0].lower() in (b"post", b"host:"):
            raise self._fail("this is not an HTTP server")
        self._position = end + 1
        self._consume()
        return words

    def _read_number(self, marker: int, if_too_long: str, if_invalid: str) -> int | None:
        """Read a RESP header line such as `*3` or `$5`, and return its number. Returns None if the line is
        incomplete.

        `marker` is the expected first byte. `if_too_long` and `if_invalid` are error texts. The checks are in
        Valkey's order, so that the errors are the same.
        """
        buffer, start, line_max = self._buffer, self._position, self._limits.inline_bytes_max
        end = buffer.find(0x0D, start, start + line_max + 1)
        if end < 0 and len(buffer) - start > line_max:
            raise self._fail(if_too_long)
        if end < 0 or end + 1 == len(buffer):
            return None
        if buffer[start] != marker:
            got = buffer[start : start + 1].decode("utf-8", "surrogateescape")
            raise self._fail(f"expected '{chr(marker)}', got '{got}'")
        if buffer[end + 1] != 0x0A:
            raise self._fail("invalid CRLF in request")
        digits = bytes(buffer[start + 1 : end])
        number = _SIZES.get(digits)
        if number is None and (number := _integer(digits)) is None:
            raise self._fail(if_invalid)
        self._position = end + 2
        return number

    def _consume(self) -> None:
        """Remove the bytes that have been read from the buffer."""
        del self._buffer[: self._position]  # a bytearray does this without moving the rest
        self._position = 0

    def _fail(self, text: str) -> ProtocolError:
        """Enter the state FAILED, and return the error to raise."""
        self._state, self._args, self._error = _FAILED, [], ProtocolError(text)
        self._buffer.clear()
        return self._error


def _copy(buffer: bytearray, start: int, end: int) -> bytes:
    """Return a part of `buffer`. Slicing is faster for a short part, but holds a second copy for a moment."""
    return bytes(buffer[start:end] if end - start < _SLICE_BYTES_MAX else memoryview(buffer)[start:end])


def parse_all(data: bytes) -> Iterator[Any]:
    """Yield the RESP values in `data`, which must be valid, such as the commands of a checked transaction.

    hiredis gets the data in pieces. It moves all its unread input after each kilobyte of values, so the time
    would otherwise grow with the square of the size.
    """
    reader = hiredis.Reader()
    for start in range(0, len(data), _PIECE_BYTES):
        reader.feed(data[start : start + _PIECE_BYTES])
        while (value := reader.gets()) is not False:
            yield value


def _integer(digits: bytes | bytearray) -> int | None:
    """Parse a strict 64-bit decimal as Valkey's string2ll does. Returns None if it is invalid."""
    if _STRICT_INTEGER.fullmatch(digits) is None:
        return None
    value = int(digits)
    return value if -(2**63) <= value < 2**63 else None


def strict_integer(digits: bytes) -> int | None:
    """Parse an integer argument as the engine does: 64 bits, no plus sign, no leading zero. Returns None if
    it is invalid."""
    return _integer(digits)


# -- inline commands ---------------------------------------------------------------------------------------

_UNQUOTED_WORD: Final = re.compile(rb"[^ \t\r\n]+")
_BLANKS: Final = re.compile(rb"[ \t\r\n\v\f]*")
# A part of a word. A backslash before a quote that ends the line does not escape it (an off-by-one in 9.1).
# The alternatives are mutually exclusive, so there is no backtracking.
_DOUBLE: Final = rb'"(?:[^"\\]|\\(?="\Z)|\\(?!"\Z)[\s\S])*"'
_SINGLE: Final = rb"'(?:[^'\\]|\\'(?!\Z)|\\(?!'(?!\Z)))*'"
_PIECE: Final = re.compile(rb"[^ \t\r\n\"']+|" + _DOUBLE + rb"|" + _SINGLE)
_ESCAPE: Final = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|([\s\S]))")
_ESCAPES: Final = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


def split_inline(line: bytes) -> list[bytes] | None:
    """Split an inline command into words, with quotes and escapes as in Valkey 9.1. Returns None if a quote
    is not closed.

    Words end only at whitespace, so `"a"b'c'` is one word. VT and FF do not separate words, but are skipped
    before a word.
    """
    if b'"' not in line and b"'" not in line:
        words = (word.lstrip(b"\v\f") for word in _UNQUOTED_WORD.findall(line))
        return [word for word in words if word]
    args: list[bytes] = []
    position = _skip_blanks(line, 0)
    while position < len(line):
        pieces = []
        while position < len(line) and line[position] not in b" \t\r\n":
            found = _PIECE.match(line, position)
            if found is None:
                return None  # a quote that is never closed
            pieces.append(_unquote(found[0]))
            position = found.end()
        args.append(b"".join(pieces))
        position = _skip_blanks(line, position)
    return args


def _skip_blanks(line: bytes, position: int) -> int:
    found = _BLANKS.match(line, position)
    assert found is not None, "the pattern matches nothing, too"
    return found.end()


def _unquote(piece: bytes) -> bytes:
    if piece[:1] == b'"':
        return _ESCAPE.sub(_unescape, piece[1:-1])
    if piece[:1] == b"'":
        return piece[1:-1].replace(b"\\'", b"'")
    return piece


def _unescape(found: re.Match[bytes]) -> bytes:
    if found[1] is not None:
        return bytes([int(found[1], 16)])
    return _ESCAPES.get(found[2], found[2])


# -- where replies end -------------------------------------------------------------------------------------

_LINES: Final = frozenset(b"+-:_#,(")  # one line each
_BULKS: Final = frozenset(b"$!=")  # a length, then that many bytes
_LISTS: Final = frozenset(b"*~>")  # a count, then that many elements
_PAIRS: Final = frozenset(b"%|")  # a count, then twice that many elements
_KINDS: Final = _LINES | _BULKS | _LISTS | _PAIRS
_ATTRIBUTE: Final = ord("|")  # precedes the reply that it belongs to
_INCOMPLETE: Final = (-1, 0)
_RUN: Final = 8  # so many short elements are skipped in one step
_SHORT_BYTES_MAX: Final = 255  # each length is a branch of a pattern, which takes time to compile
_RUN_RETRY_BYTES: Final = 4096  # after a step has failed, the next one waits this far, or for a new aggregate


def reply_end(buffer: bytes, position: int) -> int:
    """Return the end of the RESP2 or RESP3 reply that begins at `position`, or -1 if it is incomplete.

    Raises ValueError if the data is not RESP. An attribute belongs to the reply that follows it. The contents
    of a reply are not checked. Each call starts from the beginning, so use `ReplySplitter` for aggregates
    that arrive in many pieces.
    """
    waiting = 1
    more = slowly_until = 0
    while waiting:
        if waiting > _RUN and (more >= _RUN or position >= slowly_until):
            position, waiting = _skip_runs(buffer, position, waiting)
            slowly_until = position + _RUN_RETRY_BYTES
        position, more = _element_end(buffer, position)
        if position < 0:
            return -1
        waiting += more - 1
    return position


def _skip_runs(buffer: bytes | bytearray, position: int, waiting: int) -> tuple[int, int]:
    """Skip runs of short bulk strings and integers among the `waiting` elements at `position`, but never the
    last element. Returns the new position and the number of remaining elements."""
    match = _run_pattern().match
    while waiting > _RUN and (run := match(buffer, position)):
        position, waiting = run.end(), waiting - _RUN
    return position, waiting


@cache
def _run_pattern() -> re.Pattern[bytes]:
    """Return the pattern for `_RUN` elements. It branches on each digit of a string's length, and then skips
    that many bytes, so a string may have any content."""

    def after(digits: bytes) -> bytes:
        longer = [digit for digit in range(10) if 0 < int(b"%b%d" % (digits, digit)) <= _SHORT_BYTES_MAX]
        branches = [b"%d%b" % (digit, after(b"%b%d" % (digits, digit))) for digit in longer]
        return b"(?:%b)" % b"|".join([rb"\r\n.{%b}+" % digits if digits else rb"0\r\n", *branches])

    return re.compile(rb"(?:(?:\$%b|:\d++)\r\n){%d}+" % (after(b""), _RUN), re.DOTALL)


def _element_end(buffer: bytes | bytearray, position: int) -> tuple[int, int]:
    """Scan one RESP element at `position`. Returns its end position and its number of child elements. For an
    array or map, only the header is scanned. The end position is -1 if the element is incomplete."""
    line = buffer.find(CRLF, position)
    if line < 0:
        if position < len(buffer) and buffer[position] not in _KINDS:
            raise ValueError(f"not a RESP reply: {bytes(buffer[position : position + 16])!r}")
        return _INCOMPLETE
    kind = buffer[position]
    if kind in _LINES:
        return line + 2, 0
    if kind not in _KINDS:
        raise ValueError(f"not a RESP reply: {bytes(buffer[position : position + 16])!r}")
    size = _SIZES.get(bytes(buffer[position + 1 : line]))
    if size is None:
        size = _reply_size(bytes(buffer[position + 1 : line]), kind)
    if kind in _BULKS:
        end = line + 2 if size < 0 else line + size + 4
        return (end, 0) if end <= len(buffer) else _INCOMPLETE
    if kind in _LISTS:
        return line + 2, max(size, 0)
    return line + 2, 2 * size + (kind == _ATTRIBUTE)


def _reply_size(digits: bytes, kind: int) -> int:
    """Parse the length in the header of a RESP reply whose type byte is `kind`. Only bulk strings and arrays
    may have the length -1, which is RESP2's null. This is the slow path for uncommon lengths."""
    size = _integer(digits)
    if size is None or size < -1 or (size == -1 and kind not in b"$*"):
        raise ValueError(f"not a length of a RESP reply: {digits[:24]!r}")
    return size


class ReplySplitter:
    """An incremental splitter that turns the bytes of one engine connection into complete replies. It scans
    each element once, however the bytes are split into reads."""

    __slots__ = ("_line", "_missing_bytes", "_scanned", "_waiting")

    def __init__(self) -> None:
        # The beginning of the incomplete reply. BytesIO returns its content as bytes without a copy, which
        # for a huge reply would delay heartbeats too long.
        self._scanned = BytesIO()
        self._line = bytearray()  # an incomplete line that follows `_scanned`
        self._missing_bytes = 0  # of the bulk string in which `_scanned` ends
        self._waiting = 1  # elements of the reply that are not in `_scanned`, even in part

    @property
    def buffered(self) -> int:
        """The number of buffered bytes of the incomplete reply."""
        return self._scanned.tell() + len(self._line)

    def feed(self, data: bytes) -> list[bytes]:
        """Add bytes from the engine, and return the replies that are now complete, in order and unchanged.

        Raises ValueError if the data is not RESP. The splitter is unusable after that.
        """
        buffer: bytes | bytearray = data
        if self._line:
            self._line += data
            if b"\n" not in data:
                return []
            buffer = self._line
        replies: list[bytes] = []
        start, position, waiting = 0, self._missing_bytes, self._waiting
        size, more, slowly_until = len(buffer), 0, 0
        while position <= size:
            if not waiting:
                last_part = memoryview(buffer)[start:position]
                replies.append(bytes(last_part) if start else self._completed_with(last_part))
                start, waiting = position, 1
                if position == size:
                    break
            elif waiting > _RUN and (more >= _RUN or position >= slowly_until):
                position, waiting = _skip_runs(buffer, position, waiting)
                slowly_until = position + _RUN_RETRY_BYTES
            end, more = _element_end(buffer, position)
            if end < 0 and (end := position + _bulk_bytes(buffer, position)) == position:
                break
            position = end
            waiting += more - 1
        self._missing_bytes, self._waiting = max(0, position - size), waiting
        if start < size or self._line:
            self._scanned.write(memoryview(buffer)[start:position])
            self._line = bytearray(buffer[position:])
        return replies

    def discard_scanned(self) -> int:
        """Drop the scanned part of the incomplete reply, and return its size. `feed` still finds the reply's
        end, but returns only the rest of it."""
        size, self._scanned = self._scanned.tell(), BytesIO()
        return size

    def _completed_with(self, last_part: memoryview) -> bytes:
        """Remove the buffered beginning of a reply, and return the whole reply."""
        if not self._scanned.tell():
            return bytes(last_part)
        scanned, self._scanned = self._scanned, BytesIO()
        scanned.write(last_part)
        return scanned.getvalue()


def _bulk_bytes(buffer: bytes | bytearray, position: int) -> int:
    """Return the total encoded size of the RESP bulk string at `position`, according to its header. Returns 0
    if no complete bulk header is there."""
    line = buffer.find(CRLF, position, position + 32)
    if line < 0 or buffer[position] not in _BULKS:
        return 0
    return line + 4 - position + max(_reply_size(bytes(buffer[position + 1 : line]), buffer[position]), 0)


# -- encoders ------------------------------------------------------------------------------------------
#
# Aggregates take encoded elements. `protocol` is 2 or 3. Types that RESP2 lacks get the closest RESP2 form.


def encode_simple(text: str) -> bytes:
    """Encode a simple string. `text` must be one line."""
    assert "\r" not in text and "\n" not in text, "a simple string is one line"
    return b"+%b\r\n" % text.encode()


def encode_error(text: str) -> bytes:
    """Encode an error. `text` begins with the error code. Line breaks become spaces, so that the text cannot
    inject a second reply."""
    return b"-%b\r\n" % text.replace("\r", " ").replace("\n", " ").encode("utf-8", "surrogateescape")


def encode_integer(value: int) -> bytes:
    return b":%d\r\n" % value


def encode_bulk(value: bytes) -> bytes:
    return b"$%d\r\n%b\r\n" % (len(value), value)


def encode_array(items: Sequence[bytes]) -> bytes:
    return b"*%d\r\n%b" % (len(items), b"".join(items))


def encode_map(pairs: Sequence[tuple[bytes, bytes]], protocol: int) -> bytes:
    """Encode a map, or in RESP2 a flat array of keys and values."""
    body = b"".join([part for pair in pairs for part in pair])
    return b"%%%d\r\n%b" % (len(pairs), body) if protocol == 3 else b"*%d\r\n%b" % (2 * len(pairs), body)


def encode_set(items: Sequence[bytes], protocol: int) -> bytes:
    return b"%b%d\r\n%b" % (b"~" if protocol == 3 else b"*", len(items), b"".join(items))


def encode_null(protocol: int) -> bytes:
    """Encode a null, or in RESP2 a null bulk string."""
    return b"_\r\n" if protocol == 3 else b"$-1\r\n"


def encode_verbatim(text: bytes, protocol: int) -> bytes:
    """Encode human-readable text (CLUSTER INFO …) as a verbatim string, or in RESP2 as a bulk string."""
    return b"=%d\r\ntxt:%b\r\n" % (len(text) + 4, text) if protocol == 3 else encode_bulk(text)


def encode_command(args: Iterable[bytes]) -> bytes:
    """Encode a command as a strict array of bulk strings."""
    return encode_array([encode_bulk(arg) for arg in args])
