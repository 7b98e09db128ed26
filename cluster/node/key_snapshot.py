"""Reads large keys from a new snapshot of the node, as commands that build them, for a slot move."""

from collections.abc import Callable, Container, Generator, Iterator, Sequence
from typing import Final

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.host import KeyDecoder
from azimuth.cluster.node.psync.full_sync import SnapshotDownload
from azimuth.cluster.rdb.commands import CommandReader, KeyCommands
from azimuth.cluster.rdb.encoding import RdbError, quoted
from azimuth.cluster.rdb.large_values import Command
from azimuth.cluster.rdb.parser import Refused
from azimuth.cluster.shard.slot_moves.context import MoveFailed
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.types import Offset

POLL_US: Final = 500  # for the thread that reads and decodes the file


def decode_rdb(keys: Container[bytes]) -> Callable[[bytes], Iterator[list[Command]]]:
    """Return a function that takes the next chunk of an RDB file, and yields batches of the commands that
    build `keys`. That function raises RdbError if one of them cannot be built."""
    reader = CommandReader(wants=keys.__contains__)

    def feed(chunk: bytes) -> Iterator[list[Command]]:
        for event in reader.feed(chunk):
            if isinstance(event, KeyCommands) and event.commands and not event.database:
                yield event.commands
            elif isinstance(event, Refused) and event.key in keys:
                raise RdbError(f"key {quoted(event.key)}: {event.reason}")

    return feed


class NodeKeySnapshot:
    """The implementation of `KeySnapshot` (shard/slot_moves/context.py)."""

    def __init__(self, snapshots: ShardSnapshots | None, decoder: KeyDecoder, keys: Container[bytes]) -> None:
        self.failure = "" if snapshots else "this node takes no snapshots"
        self._snapshots = snapshots
        self._download = None if snapshots is None else SnapshotDownload(snapshots, None, for_redis_7_0=False)
        self._feed = decoder(keys)
        self._batches: Iterator[list[Command]] | None = None  # of the current chunk

    def poll(self) -> Offset | None:
        if self._download is None:
            return None
        try:
            self._download.check()
        except SnapshotInvalid as error:
            self.failure = str(error)
        snapshot = self._download.prepare()
        return None if snapshot is None else Offset(snapshot.offset)

    def read(self) -> Generator[int | None, None, Sequence[Command] | None]:
        assert self._snapshots is not None and self._download is not None, "the snapshot exists"
        while (batches := self._batches) is None:
            self.poll()
            if self.failure:
                raise MoveFailed(self.failure, is_temporary=True)
            if self._download.is_complete:
                return None
            if chunk := self._download.next_chunk():
                self._batches = self._feed(chunk)
            else:
                yield POLL_US
        results: list[list[Command] | Exception | None] = []
        self._snapshots.run_in_background(lambda: _next_batch(batches), results.append)
        while not results:
            yield POLL_US
        if isinstance(batch := results[0], Exception):
            raise MoveFailed(f"a large key cannot be read from the snapshot: {batch}")
        if batch is None:
            self._batches = None
        return batch or ()

    def close(self) -> None:
        if self._download is not None:
            self._download.close()


def _next_batch(batches: Iterator[list[Command]]) -> list[Command] | Exception | None:
    try:
        return next(batches, None)
    except RdbError as error:
        return error
