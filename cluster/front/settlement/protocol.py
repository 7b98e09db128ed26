"""The commands with which a forwarder numbers and settles its requests. docs/reference/protocol.md describes
them."""

from collections.abc import Sequence
from enum import IntEnum
from typing import Final, NamedTuple

from azimuth.cluster.errors import Err
from azimuth.cluster.front.forwarding.forwarded import Request
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    reply_end,
    strict_integer,
)
from azimuth.cluster.shard.ledger import SESSION_KEY_BYTES

HOLDS_SHARED_STATE = False

SESSION: Final = b"AZIMUTH.SESSION"
NEXT: Final = b"AZIMUTH.NEXT"
SETTLE: Final = b"AZIMUTH.SETTLE"
UNBOUND: Final = b"+unbound\r\n"  # only from release 0.7.0 (cluster/previous_release.py)
QUERY_NUMBERS_MAX: Final = 4096  # more than a client has in flight
_EXEC: Final = b"*1\r\n$4\r\nEXEC\r\n"


class NoReply(IntEnum):
    """The outcome of a numbered command whose reply is not recorded."""

    ABSENT = 0  # it has had no effect, and never will
    IN_DOUBT = 1


Outcome = bytes | NoReply


class Bound(NamedTuple):
    """A primary's promise to run a connection's commands only in `term`."""

    term: int
    commit_index: int

    def encode(self) -> bytes:
        return b"+bound %d %d\r\n" % self


def parse_bound(line: bytes) -> Bound | None:
    """Parse the reply to AZIMUTH.SESSION. Returns None if the connection is not bound."""
    word, *numbers = line.split()
    return Bound(*map(int, numbers)) if word == b"+bound" else None


def parse_key(word: bytes) -> bytes:
    """Return the key of a connection. Raises Err if it is invalid."""
    if len(word) != SESSION_KEY_BYTES:
        raise Err(f"the key of a connection has {SESSION_KEY_BYTES} bytes")
    return word


def with_number(request: Request) -> bytes:
    """Encode a request with AZIMUTH.NEXT before its last command, if it has a number."""
    raw = request.raw
    if not request.number:
        return raw
    last_at = (
        len(raw) - len(_EXEC) if request.replies > 2 else reply_end(raw, 0) if request.replies == 2 else 0
    )
    return b"".join([raw[:last_at], encode_command([NEXT, b"%d" % request.number]), raw[last_at:]])


class Query(NamedTuple):
    """The question what has become of the numbered commands in flight on a lost connection."""

    key: bytes
    term: int
    since: int  # a log index that was committed before any of them was sent
    numbers: Sequence[int]

    def encode(self) -> bytes:
        return encode_command(
            [SETTLE, self.key, *(b"%d" % n for n in (self.term, self.since, *self.numbers))]
        )


def parse_query(args: Sequence[bytes]) -> Query:
    """Parse an AZIMUTH.SETTLE command. Raises Err if it is invalid."""
    if len(args) > 4 + QUERY_NUMBERS_MAX:
        raise Err(f"at most {QUERY_NUMBERS_MAX} commands can be settled at once")
    numbers = [number for number in map(strict_integer, args[2:]) if number is not None and number >= 0]
    if len(numbers) != len(args) - 2:
        raise Err("value is not an integer or out of range")
    return Query(parse_key(args[1]), numbers[0], numbers[1], numbers[2:])


def encode_outcomes(outcomes: Sequence[Outcome]) -> bytes:
    return encode_array(
        [encode_integer(one.value) if isinstance(one, NoReply) else encode_bulk(one) for one in outcomes]
    )


def parse_outcomes(reply: bytes) -> list[Outcome] | None:
    """Parse the reply to AZIMUTH.SETTLE. Returns None if it is an error."""
    if reply[:1] != b"*":
        return None
    outcomes: list[Outcome] = []
    at = reply.index(b"\r\n") + 2
    while at < len(reply):
        head, _, body = reply[at : (end := reply_end(reply, at))].partition(b"\r\n")
        outcomes.append(NoReply(int(head[1:])) if head[:1] == b":" else body[:-2])
        at = end
    return outcomes
