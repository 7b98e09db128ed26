"""The connection on which slot moves read and write keys in the primary's engine.

Clients do not share it, so it can leave the keys' LRU and LFU standing alone. Replies arrive before their
commit, together with the offsets between which the commands ran.
"""

from collections import deque
from collections.abc import Callable, Generator, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import islice
from typing import Any, Final

import hiredis

from azimuth.cluster.engine.protocol import EMPTY_STREAM, Lane
from azimuth.cluster.slot_moves.context import SlotsHost
from azimuth.cluster.slot_moves.messages import Command
from azimuth.cluster.types import Offset

BUSY_RETRY_US: Final = 100_000
_FEED_BYTES: Final = 16 << 10  # hiredis moves the rest of its buffer after every kilobyte of replies
_INCOMPLETE: Final = object()  # the default, False, equals the reply 0
_ROLE: Final = b"*1\r\n$4\r\nROLE\r\n"


@dataclass(slots=True)
class EngineCall:
    """Commands that were sent to the engine in one pipeline."""

    count: int
    size: int  # in bytes
    sent_before: int  # the number of all earlier commands of the link
    replies: list[Any] = field(default_factory=list)
    is_answered: bool = False
    has_run: bool = False  # stays False if a script has kept the engine busy, or the connection was lost
    begin: Offset = EMPTY_STREAM
    end: Offset = EMPTY_STREAM


class EngineLink:
    def __init__(self, host: SlotsHost, on_answered: Callable[[], object]) -> None:
        self._host = host
        self._on_answered = on_answered
        self._lane: Lane | None = None
        self._reader = hiredis.Reader()
        self._calls: deque[EngineCall] = deque()
        self._sent = 0

    def send(self, commands: Sequence[Command]) -> EngineCall:
        """Send `commands` to the engine, and return the object that receives their replies."""
        return self._write(b"".join(map(hiredis.pack_command, commands)), len(commands))  # type: ignore[arg-type]

    def _write(self, commands: bytes, count: int) -> EngineCall:
        if self._lane is None:
            self._lane = self._host.open_lane(self._on_data, self.close)
            self._reader = hiredis.Reader(notEnoughData=_INCOMPLETE)
            self.send([(b"CLIENT", b"NO-TOUCH", b"ON")])  # Redis 7.0 answers with an error
        data = b"".join((_ROLE, commands, _ROLE))
        self._calls.append(call := EngineCall(count, len(data), self._sent))
        self._sent += count + 2
        self._lane.write(data)
        return call

    def read(
        self, commands: Sequence[Command], sent: EngineCall | None = None
    ) -> Generator[int | None, None, EngineCall]:
        """Run `commands`, which must only read, and repeat them for as long as the engine is busy. `sent` is
        the first attempt, if the caller has sent them ahead."""
        return self._until_run(partial(self.send, commands), sent)

    def read_each(
        self, commands: Sequence[Command], keys: Sequence[bytes], options: Command = ()
    ) -> Generator[int | None, None, EngineCall]:
        """Run one of `commands` after the other for all `keys`, as `read` does. `options` follow each key.
        Each key is encoded only once."""
        encoded, tail = _bulks(keys), b"".join(_bulks(options))
        heads = (b"*%d\r\n%b" % (len(it) + 1 + len(options), b"".join(_bulks(it))) for it in commands)
        data = b"".join(head + (tail + head).join(encoded) + tail for head in heads if keys)
        return self._until_run(partial(self._write, data, len(commands) * len(keys)))

    def _until_run(
        self, send: Callable[[], EngineCall], sent: EngineCall | None = None
    ) -> Generator[int | None, None, EngineCall]:
        while True:
            call, sent = sent or send(), None
            while not call.is_answered:
                yield None
            if call.has_run:
                return call
            retry_us = self._host.now_us() + BUSY_RETRY_US
            while self._host.now_us() < retry_us:
                yield None

    def close(self) -> None:
        """Fail the unanswered calls. The caller must ensure that the engine will run none of them later."""
        if self._lane is not None:
            self._lane.close()
            self._lane = None
        while self._calls:
            self._calls.pop().is_answered = True

    def _on_data(self, data: bytes) -> None:
        calls, unanswered = self._calls, len(self._calls)
        for at in range(0, len(data), _FEED_BYTES):
            self._reader.feed(data[at : at + _FEED_BYTES])
            replies = iter(self._reader.gets, _INCOMPLETE)
            while calls:
                call = calls[0]
                call.replies += islice(replies, call.count + 2 - len(call.replies))
                if len(call.replies) < call.count + 2:
                    break
                _complete(calls.popleft())
        if len(calls) < unanswered:
            self._on_answered()


def _bulks(words: Sequence[bytes]) -> list[bytes]:
    return [b"$%d\r\n%b\r\n" % (len(word), word) for word in words]


def errors_in(replies: Sequence[object]) -> list[str]:
    """Return the texts of the errors among `replies`."""
    if hiredis.ReplyError not in set(map(type, replies)):  # several times faster than the loop
        return []
    return [str(reply) for reply in replies if type(reply) is hiredis.ReplyError]


def _complete(call: EngineCall) -> None:
    call.is_answered = True
    is_busy = any(error.startswith("BUSY ") for error in errors_in(call.replies))
    before, *call.replies, after = call.replies
    if not is_busy and all(isinstance(role, list) and role[0] == b"master" for role in (before, after)):
        call.has_run, call.begin, call.end = True, before[1], after[1]
