"""Follows the numbered commands on a primary's lanes, and reports them to the ledger (shard/ledger.py)."""

from collections import Counter, deque
from collections.abc import Callable
from enum import Enum, auto
from typing import Protocol

from azimuth.cluster.front.clients.client_errors import ErrorOwner, call_for
from azimuth.cluster.front.clients.memory_meter import DISCARDED
from azimuth.cluster.shard.ledger import REPLY_LOST, CommandId, Hold, Ledger, Marker, recordable_bytes
from azimuth.cluster.types import Offset

HOLDS_SHARED_STATE = True


class NumberingClient(ErrorOwner, Protocol):
    """The session of a connection that numbers its commands."""

    def deliver(self, data: bytes, count: int) -> None: ...


class _Progress(Enum):
    UNSENT = auto()
    BLOCKED = auto()
    RUNNING = auto()


class Completion:
    """A numbered command, and the receiver of its reply. The reply is rewritten as soon as it arrives,
    because the record must have the form that the client gets."""

    __slots__ = (
        "_engine_reply", "_rewrite", "command", "is_script", "may_block", "outcome", "progress", "receiver",
        "writes",
    )  # fmt: skip

    def __init__(
        self,
        receiver: NumberingClient,
        command: CommandId,
        rewrite: Callable[[bytes], bytes],
        *,
        may_block: bool = False,
    ) -> None:
        self.receiver = receiver
        self.command = command
        self.may_block = may_block
        self.is_script = self.writes = False
        self.progress = _Progress.UNSENT
        self.outcome: bytes | Marker | None = Marker.IN_DOUBT  # None: it was not executed
        self._rewrite = rewrite
        self._engine_reply = b""  # the one from which `outcome` was made

    def on_reply(self, reply: bytes) -> None:
        """Set the outcome from the engine's reply."""
        if self.may_block and reply.startswith(b"-UNBLOCKED"):
            self.outcome = None  # the session may run it again
        elif reply is REPLY_LOST:
            self.outcome = self._engine_reply = reply
        elif reply is not DISCARDED:
            call_for(self.receiver, self._set_outcome, reply)

    def _set_outcome(self, reply: bytes) -> None:
        self.outcome, self._engine_reply = self._rewrite(reply), reply

    def deliver(self, data: bytes, count: int) -> None:
        rewritten = self.outcome if data is self._engine_reply else None
        self.receiver.deliver(rewritten if isinstance(rewritten, bytes) else self._rewrite(data), count)


class NumberedCommands:
    """The numbered commands on all of a node's Python lanes."""

    def __init__(
        self, ledger: Callable[[], Ledger], on_progress: Callable[[], None], budget_bytes: int
    ) -> None:
        """Start without commands. `on_progress` is called when the ledger may have a new cut. The replies to
        writes whose connection has ended are charged to no client, so `budget_bytes` limits them."""
        self.ledger = ledger
        self.budget_bytes = budget_bytes
        self.on_progress = on_progress
        self.unfinished: Counter[bytes] = Counter()  # by the key of their connection
        self.blocked: dict[CommandId, None] = {}
        self.held: dict[Callable[[], None], None] = {}  # the `flush` of each lane that waits for a cut

    def has_unfinished(self, key: bytes) -> bool:
        """Return whether a command of the connection with `key` may still run, on either data path."""
        return key in self.unfinished or self.ledger().has_unfinished_in_c(key)

    def release_held_lanes(self) -> None:
        """Let the lanes that wait for a cut try again."""
        held, self.held = self.held, {}
        for flush in held:
            flush()

    def record_waiting(self) -> None:
        """Add a marker for each blocked command, on either data path."""
        ledger = self.ledger()
        ledger.record_waiting_in_c()
        for command in self.blocked:
            ledger.add_marker(command, Marker.WAITING)


class LaneCompletions:
    """The numbered commands on one lane, from their submission until the offset after them is known. Each is
    identified by the receiver that the lane has queued for its reply."""

    def __init__(self, all_commands: NumberedCommands) -> None:
        self._all = all_commands
        self._unsent: list[tuple[object, Completion]] = []
        self._sent: deque[tuple[object, Completion]] = deque()
        self._answered: deque[tuple[object, Completion]] = deque()
        self._answered_bytes = 0  # of the replies since the last offset
        self._held_until = 0

    def __bool__(self) -> bool:
        return bool(self._unsent or self._sent or self._answered)

    @property
    def is_held(self) -> bool:
        """Whether the lane's next batch waits for a cut."""
        return self._held_until > 0

    def add(self, receiver: object, completion: Completion) -> None:
        """Follow a command that is about to be submitted with `receiver`."""
        self._unsent.append((receiver, completion))
        self._all.unfinished[completion.command.key] += 1

    def maybe_start(self, flush: Callable[[], None]) -> bool:
        """Return whether the lane's next batch may be sent now. If not, `flush` is called later."""
        if not self._unsent and (self._answered or self._all.ledger().hold is not Hold.ALL):
            self._held_until = 0
            return True
        blocked = sum(completion.may_block for _, completion in self._unsent)
        ledger = self._all.ledger()
        if self._answered:  # the engine has refused ROLE, and there is no cut before this lane asks again
            ledger.start(len(self._unsent) - blocked, blocked)
        else:
            self._held_until = ledger.maybe_start(len(self._unsent) - blocked, blocked, self._held_until)
        if self.is_held:
            self._all.held[flush] = None
            return False
        for _, completion in self._unsent:
            completion.progress = _Progress.BLOCKED if completion.may_block else _Progress.RUNNING
            if completion.may_block:
                self._all.blocked[completion.command] = None
        self._sent.extend(self._unsent)
        self._unsent = []
        return True

    def recordable_bytes(self, receiver: object) -> int:
        """Return the size up to which the reply for `receiver` can be recorded, or 0 if it gets no record."""
        if not self._sent or receiver is not self._sent[0][0]:
            return 0
        waiting_bytes = self._answered_bytes + self._all.ledger().unlogged_bytes
        return recordable_bytes(waiting_bytes, self._all.budget_bytes if self._sent[0][1].writes else 0)

    def on_reply_begun(self, receiver: object | None) -> None:
        """Record that the reply for `receiver` has begun to arrive. None stands for any receiver."""
        if self._sent and (receiver is None or receiver is self._sent[0][0]):
            self._wake(self._sent[0][1])

    def on_reply(self, receiver: object, reply: bytes) -> None:
        if self._sent and receiver is self._sent[0][0]:
            self._answered_bytes += len(reply)
            _, completion = self._sent.popleft()
            self._wake(completion)
            self._answered.append((receiver, completion))
            completion.on_reply(reply)

    def on_offset(self, offset: Offset) -> None:
        """Record the answered commands, which have ended at or before `offset`."""
        answered, self._answered, self._answered_bytes = self._answered, deque(), 0
        for _, completion in answered:
            self._finish(completion, completion.outcome, offset)

    def on_refused(self, receiver: object) -> None:
        """End the command of `receiver` without an offset, because a busy engine has not executed it. The
        lane's next ROLE may be behind a blocking command.

        The reply of a script is recorded, because the script may itself have returned that error after a
        write, and must then not be sent again.
        """
        if self._answered and receiver is self._answered[0][0]:
            _, completion = self._answered.popleft()
            self._finish(completion, completion.outcome if completion.is_script else None, Offset(0))

    def drop_unsent(self) -> None:
        unsent, self._unsent, self._held_until = self._unsent, [], 0
        for _, completion in unsent:
            self._forget(completion)

    def close(self) -> None:
        """Record the commands that the engine may have seen as in doubt."""
        self.drop_unsent()
        started = [*self._answered, *self._sent]
        self._answered, self._sent = deque(), deque()
        for _, completion in started:
            self._wake(completion)
            self._finish(completion, None if completion.outcome is None else Marker.IN_DOUBT, Offset(0))

    def _wake(self, completion: Completion) -> None:
        if completion.progress is _Progress.BLOCKED:
            completion.progress = _Progress.RUNNING
            self._all.blocked.pop(completion.command, None)
            self._all.ledger().wake()

    def _finish(self, completion: Completion, outcome: bytes | Marker | None, end: Offset) -> None:
        self._all.ledger().finish(completion.command, outcome, end, completion.writes)
        self._forget(completion)
        self._all.on_progress()

    def _forget(self, completion: Completion) -> None:
        unfinished, key = self._all.unfinished, completion.command.key
        unfinished[key] -= 1
        if not unfinished[key]:
            del unfinished[key]
