"""Executes batches of a source's commands on the primary's engine, and keeps failed ones out of the log.

1. A batch is one transaction on a connection with CLIENT IMPORT-SOURCE ON. On that connection expired keys
   and hash fields count as present, as they do for a replica's primary, so late commands have the right
   result.
2. One batch is in the engine at a time. A batch that the engine refuses for now (BUSY, OOM) is sent again,
   and no later one can overtake it.
3. A command may fail inside EXEC while the others, and the position marker, take effect. The effects of a
   batch are therefore held back from the log until its replies are checked. If a command failed, they are
   never proposed, and the caller restarts the engine to undo them.
4. No batch is sent while too much is uncommitted (backpressure), or during a planned failover.

The methods that wait are generators. They yield whenever they cannot continue, and the caller resumes them
after `wake` or a timer.
"""

from collections import deque
from collections.abc import Callable, Generator, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Any, Final

import hiredis

from azimuth.cluster.front.rules.determinism import as_typed
from azimuth.cluster.migration.command_filter import pack
from azimuth.cluster.migration.errors import describe, name_newer_option
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.search.queries.definition_store import as_changed
from azimuth.cluster.shard.batcher import ENTRY_BYTES_MAX
from azimuth.cluster.shard.uncommitted import KeysOf
from azimuth.cluster.types import Offset

UNCOMMITTED_BYTES_MAX: Final = 4 << 20
# More batches in flight are allowed only if they are large. Small ones are cheaper when they are combined.
SMALL_BATCHES_MAX: Final = 2
LARGE_BATCH_BYTES: Final = 128 << 10
RETRY_US: Final = 200_000
_TEMPORARY: Final = ("BUSY ", "OOM ", "LOADING ")
_MULTI, _EXEC, _ROLE = pack([b"MULTI"]), pack([b"EXEC"]), pack([b"ROLE"])
_IMPORT_SOURCE: Final = pack([b"CLIENT", b"IMPORT-SOURCE", b"ON"])


@dataclass(slots=True)
class _Batch:
    """Commands that were sent to the engine, followed by ROLE."""

    commands: Sequence[bytes]
    expected: int  # the number of replies before that to ROLE
    replies: list[Any] = field(default_factory=list)
    results: list[Any] | None = None  # one for each command, once all have succeeded


class Applier:
    def __init__(
        self,
        context: NodeContext,
        *,
        keys_of: KeysOf,
        pass_effects: Callable[[bytes], None],
        wake: Callable[[], None],
        on_rejected: Callable[[str, bool], None],
    ) -> None:
        """Connect to the engine of the serving primary.

        `pass_effects` hands effects to the log. `on_rejected(reason, was_executed)` is called if the engine
        rejects a command. If `was_executed`, the rest of the batch has changed the engine's data.
        """
        self.problem = ""  # why the engine refuses batches for now
        self._context = context
        self._replica = context.replica
        self._keys_of = keys_of
        self._pass_effects = pass_effects
        self._wake = wake
        self._on_rejected = on_rejected
        self._batch: _Batch | None = None
        self._is_import_source = False
        self._checked_offset = Offset(0)  # effects up to here belong to batches whose replies were checked
        self._held: list[bytes] = []
        self._uncommitted: deque[Offset] = deque()  # the end offset of each such batch
        self._last_batch_bytes = 0
        self._waiting: deque[object] = deque()  # for `exclusively`; the first has the engine
        self._reader = hiredis.Reader()
        assert self._replica.engine is not None
        self._lane = self._replica.engine.open_lane(self._on_data, self._on_closed)

    def close(self) -> None:
        self._lane.close()
        self._batch = None

    @property
    def is_idle(self) -> bool:
        """Whether every batch that was sent is either committed or had no effect."""
        return self._batch is None and self._replica.stream.offset >= self._checked_offset

    # -- sending batches -----------------------------------------------------------------------------------

    def exclusively(self, work: Iterator[None]) -> Iterator[None]:
        """Run `work` when the earlier callers have finished and a batch can be sent. No other caller sends a
        batch until `work` ends."""
        ticket = object()
        self._waiting.append(ticket)
        try:
            while self._waiting[0] is not ticket or not self._can_send():
                yield
            yield from work
        finally:
            self._waiting.remove(ticket)
            self._wake()

    def execute(self, commands: Sequence[bytes]) -> Generator[None, None, list[Any]]:
        """Execute the encoded `commands` atomically, and return their replies without waiting for the commit.
        Never returns if the engine rejects one of them."""
        if not self._is_import_source:
            yield from self._execute([_IMPORT_SOURCE])
            self._is_import_source = True
        return (yield from self._execute(commands))

    def _execute(self, commands: Sequence[bytes]) -> Generator[None, None, list[Any]]:
        while True:
            while not self._can_send():
                yield
            batch = self._send(commands)
            while self._batch is batch:
                yield
            if batch.results is not None:
                return batch.results
            retry_us = self._context.host.now_us() + RETRY_US
            while self._context.host.now_us() < retry_us:
                yield

    def _can_send(self) -> bool:
        committed, uncommitted = self._replica.stream.offset, self._uncommitted
        while uncommitted and uncommitted[0] <= committed:
            uncommitted.popleft()
        if len(uncommitted) >= SMALL_BATCHES_MAX and self._last_batch_bytes < LARGE_BATCH_BYTES:
            return False
        has_space = self._checked_offset - committed < UNCOMMITTED_BYTES_MAX
        return has_space and self._batch is None and self._replica.draining_to is None

    def _send(self, commands: Sequence[bytes]) -> _Batch:
        # A single command needs no transaction, and without one the engine deletes keys even when it is full.
        sent = commands if len(commands) == 1 else [_MULTI, *commands, _EXEC]
        data = b"".join([*sent, _ROLE])
        self._last_batch_bytes = len(data)
        self._batch = _Batch(commands, len(sent))
        self._lane.write(data)
        return self._batch

    # -- the engine's replies and effects ------------------------------------------------------------------

    def on_effects(self, data: bytes) -> None:
        """Pass the engine's effects on to the log, except those that may belong to an unchecked batch."""
        if self._batch is not None:
            checked_bytes = max(0, self._checked_offset - self._replica.batcher.tapped)
            if len(data) > checked_bytes:
                self._held.append(data[checked_bytes:])
                data = data[:checked_bytes]
        if data:
            self._pass_effects(data)

    def _on_data(self, data: bytes) -> None:
        self._reader.feed(data)
        while (batch := self._batch) is not None and (reply := self._reader.gets()) is not False:
            if len(batch.replies) < batch.expected:
                batch.replies.append(reply)
            elif isinstance(reply, hiredis.ReplyError):  # a client's script has kept the engine busy
                self._context.host.call_later(RETRY_US, lambda: self._lane.write(_ROLE))
            else:
                self._on_answered(batch, Offset(reply[1]))
                return

    def _on_answered(self, batch: _Batch, offset: Offset) -> None:
        """Check the replies to a batch whose effects end at `offset`, and release those effects."""
        is_transaction, refusal = batch.expected > 1, ""
        results = batch.replies[-1] if is_transaction else batch.replies
        if isinstance(results, list) and is_transaction:
            failure = self._first_failure(batch.commands, results)
            if (
                not failure
                and offset - max(self._replica.batcher.tapped, self._checked_offset) > ENTRY_BYTES_MAX
            ):
                failure = (
                    f"commands changed more than {ENTRY_BYTES_MAX >> 20} MB, which no log entry can hold"
                )
            if failure:
                self._on_rejected(failure, True)
                return
            batch.results, self.problem = results, ""
        elif errors := [str(reply) for reply in batch.replies if isinstance(reply, hiredis.ReplyError)]:
            queued = batch.replies[1:-1] if is_transaction else batch.replies
            if not self._is_import_source or any(word in errors[0] for word in _TEMPORARY):
                self.problem = f"the engine refuses commands: {errors[0]}"
            else:
                refusal = self._first_failure(batch.commands, queued) or errors[0]
        else:
            batch.results, self.problem = results, ""
        self._batch, self._checked_offset = None, offset
        self._uncommitted.append(offset)
        held, self._held = self._held, []
        for data in held:
            self._pass_effects(data)
        self._replica.on_boundary(offset, is_awaited=False)
        if refusal:
            self._on_rejected(refusal, False)
        self._wake()

    def _first_failure(self, commands: Sequence[bytes], replies: Sequence[object]) -> str:
        """Return a message for the first command whose reply is an error, or "" if there is none."""
        for raw, reply in zip(commands, replies, strict=True):
            if isinstance(reply, hiredis.ReplyError):
                reader = hiredis.Reader()
                reader.feed(raw)
                words = as_changed(as_typed(reader.gets()))
                command = describe(words[0], self._keys_of(list(words)) or [])
                return f"the engine rejected {command}: {reply}{name_newer_option(words)}"
        return ""

    def _on_closed(self) -> None:
        """Restart the engine, because the outcome of the current batch is unknown."""
        self._context.log.warning("following_lane_lost")
        self._replica.restart_engine()
