"""Merges the replies to the parts of one command, in RESP2 or RESP3, into the reply of a single server."""

import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from typing import Final

from azimuth.cluster.errors import InDoubt
from azimuth.cluster.front.clients.memory_meter import MemoryMeter
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.lanes.reply_rewriting import change_text
from azimuth.cluster.front.protocol.resp import encode_integer, reply_end
from azimuth.cluster.shard.ledger import REPLY_LOST

HOLDS_SHARED_STATE = False

ELEMENTS_PER_TURN_MAX: Final = 2_000
ELEMENT_WORK: Final = 2  # see front/clients/work_budget.py
DIGEST_BYTES: Final = 14  # two of a billion elements have the same digest with a probability below 2^-50
# The errors of a shard that lacks the script, client or event, which another shard may have.
_NOT_HERE: Final = (b"-NOTBUSY ", b"-ERR No such client", b"-NOSCRIPT ", b"-ERR No samples available")
_IN_DOUBT: Final = b"-%b " % InDoubt.code.encode()


def merge(
    replies: Sequence[bytes], merge_successes: Callable[[Sequence[bytes]], bytes], if_partial: str
) -> bytes:
    """Return the reply for the client. Any part's error fails the command.

    `if_partial` is empty for a command without effects. Any other command gets a part's own error only if no
    part has run, because that error means "not executed". Otherwise it gets INDOUBT with this text.
    """
    replies = [reply for reply in replies if not reply.startswith(_NOT_HERE)] or replies
    errors = [reply for reply in replies if reply[:1] == b"-" and reply != REPLY_LOST]
    if not errors:
        return REPLY_LOST if REPLY_LOST in replies else merge_successes(replies)
    if if_partial and len(errors) < len(replies):
        return InDoubt(f"{if_partial}: {errors[0][1:-2].decode(errors='replace')}").resp()
    return next((error for error in errors if error.startswith(_IN_DOUBT)), errors[0])


def first(replies: Sequence[bytes]) -> bytes:
    return replies[0]


def total(replies: Sequence[bytes]) -> bytes:
    return _combine_integers(replies, sum)


def minimum(replies: Sequence[bytes]) -> bytes:
    return _combine_integers(replies, min)


def maximum(replies: Sequence[bytes]) -> bytes:
    return _combine_integers(replies, max)


def _combine_integers(replies: Sequence[bytes], combine: Callable[[Iterable[int]], int]) -> bytes:
    """Combine replies of the same shape, integer by integer. Other elements come from the first reply."""
    head = replies[0]
    if head[:1] == b":":
        return encode_integer(combine(int(reply[1:-2]) for reply in replies))
    if head[:1] not in b"*%":
        return head
    columns = zip(*map(elements, replies), strict=True)
    return head[: head.index(b"\r\n") + 2] + b"".join(_combine_integers(one, combine) for one in columns)


class Union:
    """The distinct elements of several arrays. It reads a large array in several turns of the event loop.

    It keeps only a digest of each element, because a set of short elements takes five times their size.
    """

    def __init__(self, turns: Turns, memory: MemoryMeter) -> None:
        """Start without elements. `memory` is the meter of the client that gets the result."""
        self._turns = turns
        self._memory = memory
        self._digests = defaultdict[int, bytearray](bytearray)  # by their first 12 bits
        self._count = 0
        self._pieces: list[memoryview | bytes] = []
        self._position = 0  # in the array that is being read
        self._resume: Callable[[], None] | None = None  # set until the next turn

    def maybe_add(self, reply: bytes, resume: Callable[[], None]) -> bool:
        """Read more of `reply`, and return whether all of it is read. If not, `resume` is called later, and
        must call this method again with the same reply."""
        if self._resume is not None or reply[:1] != b"*":
            return self._resume is None
        position = begin = self._position or reply.index(b"\r\n") + 2
        found: list[bytes] = []
        while position < len(reply) and len(found) < ELEMENTS_PER_TURN_MAX:
            start, position = position, reply_end(reply, position)
            found.append(reply[start:position])
        new = [element for element in found if self._maybe_record(element)]
        self._pieces.append(memoryview(reply)[begin:position] if len(new) == len(found) else b"".join(new))
        self._count += len(new)
        self._memory.add_arriving_reply(DIGEST_BYTES * len(new))
        self._turns.spend(ELEMENT_WORK * len(found))
        if position == len(reply):
            self._position = 0
            return True
        self._position, self._resume = position, resume
        self._turns.wait(self)
        return False

    def _maybe_record(self, element: bytes) -> bool:
        """Record `element`, and return whether it is new."""
        digest = blake2b(element, digest_size=DIGEST_BYTES).digest()
        similar = self._digests[digest[0] << 4 | digest[1] >> 4]
        if is_new := digest not in similar:
            similar += digest
        return is_new

    def take_turn(self) -> None:
        resume, self._resume = self._resume, None
        assert resume is not None, "each wait gets one turn"
        resume()

    def merge(self, replies: Sequence[bytes]) -> bytes:
        """Return the union of `replies`, which must all have been added. This ends the use of the object."""
        self._digests.clear()
        self._memory.on_replies_delivered(DIGEST_BYTES * self._count)
        pieces, self._pieces = self._pieces, []
        return b"".join([b"*%d\r\n" % self._count, *pieces])


def elements(reply: bytes) -> list[bytes]:
    """Return the encoded elements of an array or a map."""
    found, position = [], reply.index(b"\r\n") + 2
    while position < len(reply):
        end = reply_end(reply, position)
        found.append(reply[position:end])
        position = end
    return found


def any_key(replies: Sequence[bytes]) -> bytes:
    """Choose among the shards' random keys. The choice depends on all of them, so it is random too."""
    keys = [reply for reply in replies if reply[:1] == b"$" and reply[1:2] != b"-"] or replies
    return keys[zlib.crc32(b"".join(keys)) % len(keys)]


def role(replies: Sequence[bytes]) -> bytes:
    """Return the ROLE of a primary without replicas, because a shard's replicas have only its own keys."""
    return b"*3\r\n$6\r\nmaster\r\n:0\r\n*0\r\n"


def joined_texts(replies: Sequence[bytes]) -> bytes:
    return change_text(replies[0], lambda text: b"".join(map(text_of, replies)))


def text_of(reply: bytes) -> bytes:
    """Return the text of a bulk or verbatim string."""
    return reply.partition(b"\r\n")[2][len(b"txt:") if reply[:1] == b"=" else 0 : -2]
