"""Finds the database that the log of a plain cluster has selected at a snapshot, or at its end.

A SELECT is logged only when the database changes, so the last one may be older than the log. Each snapshot's
file records it. Later entries are only searched for the word, and parsed when a reader asks.
"""

from array import array
from bisect import bisect_right
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.shard.snapshot.store import SnapshotFiles
from azimuth.cluster.shard.stream import commands_in
from azimuth.cluster.types import Index
from azimuth.cluster.wal.format import Directory, File

_SELECT: Final = b"$6\r\nSELECT\r\n"
_STREAM_DATABASE: Final = b"\xfa\x0erepl-stream-db\xc0"  # an auxiliary field with a one-byte integer
_HEADER_BYTES: Final = 4096

ReadDatabase = Callable[[File], int]


def database_in_rdb(file: File) -> int:
    """Return the database that the replication stream had selected when an RDB file was written."""
    _, found, rest = file.read(0, _HEADER_BYTES).partition(_STREAM_DATABASE)
    return rest[0] if found and rest else 0


class SelectedDatabase:
    """The selected database of one node's log. A method that returns None is called again later."""

    def __init__(self, context: NodeContext, files: SnapshotFiles | None, read: ReadDatabase | None) -> None:
        self._context, self._files, self._read = context, files, read or database_in_rdb
        self._candidates = array("Q")  # the entries after `_searched_from` that may have a SELECT
        self._searched_from = 0
        self._of_snapshot: dict[Snapshot, int | None] = {}  # None while the file is being read

    def on_start(self) -> None:
        del self._candidates[:]
        self._searched_from = self._context.replica.stream.index

    def on_committed(self, entries: Sequence[Entry]) -> None:
        if self._context.databases == 1:
            return
        self._candidates.extend(
            entry.index for entry in entries if entry.kind is EntryKind.EFFECTS and _SELECT in entry.payload
        )
        if (newest := self._newest()) is not None and newest.index > self._searched_from:
            del self._candidates[: bisect_right(self._candidates, newest.index)]
            self._searched_from = newest.index

    def _newest(self) -> Snapshot | None:
        return None if self._context.snapshots is None else self._context.snapshots.newest

    def at_end(self) -> int | None:
        raft, newest = self._context.raft, self._newest()
        while self._candidates and (index := Index(self._candidates[-1])) >= raft.first_index:
            (entry,) = raft.entries(index, index, 1)
            if selected := [words[1] for words in commands_in(entry.payload) if words[0] == b"SELECT"]:
                return int(selected[-1])
            self._candidates.pop()
        if newest is not None and newest.index >= self._searched_from:
            return self.at(newest)
        return None if self._searched_from and self._context.databases > 1 else 0

    def at(self, snapshot: Snapshot) -> int | None:
        if self._context.databases == 1:
            return 0
        if snapshot not in self._of_snapshot:
            assert self._files is not None and self._context.snapshots is not None
            kept = self._context.snapshots.kept
            self._of_snapshot = {it: found for it, found in self._of_snapshot.items() if it in kept}
            self._of_snapshot[snapshot] = None
            self._files.run(partial(self._read_file, snapshot), partial(self._on_read, snapshot))
        return self._of_snapshot.get(snapshot)

    def _read_file(self, snapshot: Snapshot, directory: Directory) -> int:
        with closing(directory.open(snapshot.name + DATA_SUFFIX)) as file:
            return self._read(file)

    def _on_read(self, snapshot: Snapshot, result: int | Exception) -> None:
        if isinstance(result, Exception):
            self._of_snapshot.pop(snapshot, None)
        else:
            self._of_snapshot[snapshot] = result
