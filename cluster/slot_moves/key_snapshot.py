"""Reads large keys from a new snapshot of the node, as commands that build them, for a slot move."""

from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from functools import partial

from azimuth.cluster.node.psync.full_sync import ChunkReader
from azimuth.cluster.rdb.commands import KeyCommands
from azimuth.cluster.rdb.encoding import RdbError, UnknownType, quoted
from azimuth.cluster.rdb.exact_copy import KeyDecoder
from azimuth.cluster.rdb.large_values import Command
from azimuth.cluster.rdb.parser import Refused
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import Snapshot
from azimuth.cluster.slot_moves.context import MoveFailed
from azimuth.cluster.types import Offset


class NodeKeySnapshot:
    """The implementation of `KeySnapshot` (slot_moves/context.py)."""

    def __init__(
        self,
        snapshots: ShardSnapshots | None,
        decoder: KeyDecoder,
        keys: Mapping[bytes, Sequence[bytes]],
        resume: Callable[[], None],
    ) -> None:
        self._resume = resume
        self.failure = "" if snapshots else "this node takes no snapshots"
        self._snapshots = snapshots
        self._snapshot: Snapshot | None = None
        self._is_closed = False
        self._reader = decoder(keys.__contains__, keys.__getitem__)
        self._passes: list[ChunkReader] = []  # a second pass begins when the reader reads ahead
        self._events: Iterator[KeyCommands | Refused] | None = None  # of the current chunk
        if snapshots is not None:
            snapshots.take(self._on_taken, needs_digest=False)

    def _on_taken(self, snapshot: Snapshot | None, reason: str) -> None:
        self._snapshot = snapshot
        if snapshot is None:
            self.failure = f"no snapshot could be taken: {reason}"
        elif self._is_closed:
            self.close()

    def poll(self) -> Offset | None:
        return None if self._snapshot is None else Offset(self._snapshot.offset)

    def read(self) -> Generator[int | None, None, Sequence[Command] | None]:
        assert self._snapshots is not None and self._snapshot is not None, "the snapshot exists"
        if self._events is None:
            if self._reader.is_complete:
                return None
            file = next((it for it in self._passes if it.returned_bytes == self._reader.position), None)
            if file is None:
                self._passes.append(file := ChunkReader(self._snapshots, self._snapshot))
            while not (chunk := file.next_chunk()):
                if file.failure or file.is_complete:
                    raise MoveFailed(file.failure or "the snapshot is incomplete", is_temporary=True)
                yield from self._in_background(lambda: None)  # it runs after the read
            self._events = self._reader.feed(chunk)
        batch = yield from self._in_background(partial(_next_batch, self._events))
        if isinstance(batch, UnknownType):
            self.failure = f"the snapshot cannot be read: {batch}"
            return None
        if isinstance(batch, Exception):
            raise MoveFailed(f"a large key cannot be read from the snapshot: {batch}")
        if batch is None:
            self._events = None
        return batch or ()

    def _in_background[T](self, work: Callable[[], T]) -> Generator[None, None, T | Exception]:
        """Run `work` on the thread for file operations, and return its result."""
        assert self._snapshots is not None, "the snapshot exists"
        results: list[T | Exception] = []

        def on_done(result: T | Exception) -> None:
            results.append(result)
            self._resume()

        self._snapshots.run_in_background(work, on_done)
        while not results:
            yield
        return results[0]

    def close(self) -> None:
        for file in self._passes:
            file.is_closed = True
        if self._snapshots is not None and self._snapshot is not None:
            self._snapshots.release(self._snapshot)
        self._snapshot, self._is_closed = None, True


def _next_batch(events: Iterator[KeyCommands | Refused]) -> list[Command] | Exception | None:
    """Return the commands of the next of `events` in database 0, an error, or None after the last."""
    try:
        event = next((it for it in events if not it.database), None)
    except RdbError as error:
        return error
    if isinstance(event, Refused):
        return RdbError(f"key {quoted(event.key)}: {event.reason}")
    return None if event is None else event.commands
