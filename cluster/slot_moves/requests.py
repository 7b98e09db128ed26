"""The source's requests to the target of a slot move. Commands are collected into pieces, several requests
are in flight, and each is sent again until the target's current primary answers it."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.slot_moves.context import MoveFailed, SlotsHost, Steps
from azimuth.cluster.slot_moves.messages import (
    PIECES_IN_FLIGHT_MAX,
    Command,
    MoveAnswer,
    MoveBody,
    MovePiece,
    MoveRequest,
)
from azimuth.cluster.types import ShardId

RESEND_US: Final = 100_000  # doubles with each repetition
RESEND_DOUBLINGS_MAX: Final = 3
LATENCY_US_MAX: Final = 1_000_000
REQUEST_ROUND_TRIPS: Final = 2  # one to the target and back, and one for its commit
PIECE_BYTES: Final = 1 << 20  # of the engine's memory
PIECE_COMMANDS: Final = 2_000
NEAR_PIECES_IN_FLIGHT: Final = 3  # more would only delay the target's clients, unless it is distant
WORD_BYTES: Final = 40  # roughly what the engine needs for an element, besides its content
_RESEND_BYTES_PER_US: Final = 2  # a large piece takes longer, and each repetition copies it


def memory_of(command: Sequence[bytes]) -> int:
    """Estimate the engine's memory for the data that `command` writes."""
    return sum(map(len, command)) + WORD_BYTES * len(command)


@dataclass(slots=True)
class _Unanswered:
    request: MoveRequest
    on_replies: Callable[[Sequence[Any]], None] | None
    asked_us: int
    resend_us: int = 0
    attempts: int = 0


class Requests:
    def __init__(self, host: SlotsHost, move: MoveId, to: ShardId) -> None:
        self.written = 0  # commands
        self._host, self._move, self._to = host, move, to
        self._number = 0
        self._unanswered: dict[int, _Unanswered] = {}
        self._silent_since_us = 0
        self._latency_us = 0  # of the last answer; a busy target would lose more time with repeated pieces
        self._writes: list[Command] = []  # the beginning of the next piece
        self._memory_bytes = 0

    @property
    def are_answered(self) -> bool:
        return not self._unanswered

    @property
    def silence_us(self) -> int:
        """How long requests have been waiting without any answer."""
        return self._host.now_us() - self._silent_since_us if self._unanswered else 0

    def ask(self, body: MoveBody, on_replies: Callable[[Sequence[Any]], None] | None = None) -> None:
        """Send a request at once. `on_replies` gets the replies to the reads of a piece."""
        if not self._unanswered:
            self._silent_since_us = self._host.now_us()
        self._number += 1
        request = MoveRequest(self._move, self._number, body)
        self._unanswered[self._number] = _Unanswered(request, on_replies, self._host.now_us())
        self.resend_due()

    def abandon(self) -> None:
        """Stop waiting for the unanswered requests."""
        self._unanswered.clear()
        self._writes.clear()

    def write(self, commands: Sequence[Command], memory_bytes: int) -> Steps:
        """Add `commands` to the next piece, after sending the previous one if it is full. So a caller can
        still add reads to the piece that has its writes."""
        if 2 * self._memory_bytes >= PIECE_BYTES or 2 * len(self._writes) >= PIECE_COMMANDS:
            yield from self.send_piece()
        self._writes += commands
        self._memory_bytes += memory_bytes
        self.written += len(commands)

    def send_piece(
        self,
        reads: Sequence[Command] = (),
        on_replies: Callable[[Sequence[Any]], None] | None = None,
        *,
        is_last: bool = False,
    ) -> Steps:
        """Send the collected writes, followed by `reads`, once few enough pieces are in flight."""
        window = PIECES_IN_FLIGHT_MAX if self._host.round_trip_us else NEAR_PIECES_IN_FLIGHT
        while self._unanswered and self._number + 1 - min(self._unanswered) >= window:
            yield None
        piece = MovePiece(tuple(self._writes), tuple(reads), self._memory_bytes, is_last)
        self._writes, self._memory_bytes = [], 0
        self.ask(piece, on_replies)
        while piece.memory_bytes > window * PIECE_BYTES and self._unanswered:
            yield None

    def flush(self) -> Steps:
        """Send the collected writes, if there are any."""
        if self._writes:
            yield from self.send_piece()

    def drain(self) -> Steps:
        """Wait until the target has committed all writes, and answered all requests."""
        yield from self.flush()
        while self._unanswered:
            yield None

    def on_answer(self, answer: MoveAnswer) -> None:
        """Complete the request that `answer` belongs to. Raises MoveFailed if the target has refused it."""
        if answer.move != self._move or (asked := self._unanswered.pop(answer.number, None)) is None:
            return
        self._silent_since_us = self._host.now_us()
        self._latency_us = min(self._silent_since_us - asked.asked_us, LATENCY_US_MAX)
        if answer.error:
            raise MoveFailed(f"shard {self._to}: {answer.error}", is_temporary=answer.is_temporary)
        if asked.on_replies is not None:
            asked.on_replies(answer.replies)

    def resend_due(self) -> None:
        """Send the requests that are new, or whose answers are overdue."""
        host, now_us = self._host, self._host.now_us()
        for asked in list(self._unanswered.values()):
            if now_us >= asked.resend_us and (primary := host.primary_of(self._to)) is not None:
                body, wait_us = asked.request.body, RESEND_US
                if isinstance(body, MovePiece):
                    wait_us += body.memory_bytes // _RESEND_BYTES_PER_US
                    wait_us <<= min(asked.attempts, RESEND_DOUBLINGS_MAX)
                    wait_us += 0 if body.is_last else 2 * self._latency_us
                    host.expect_work(body.memory_bytes)
                asked.attempts += 1
                asked.resend_us = now_us + wait_us + REQUEST_ROUND_TRIPS * host.round_trip_us
                host.send_slots(primary, asked.request)
