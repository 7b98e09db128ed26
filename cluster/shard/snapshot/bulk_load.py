"""A data file takes the place of a running shard's data, far faster than its keys could be written. Pure.

    PIECE, PIECE, … PIECE, LOAD        entries of the log; LOAD holds the file's manifest

The file goes through the log, so it is as durable as any write, and a shard has all of it or none.

1. It replaces only what the caller has seen: the primary takes it while the stream stands at the offset that
   the caller names, and as long as no other entry comes between. Pieces without a LOAD mean nothing.
2. The primary ends its engine when it proposes the LOAD: what that one did next would be behind the LOAD in
   the log, and not in the data. It drains first, as for a planned failover, so no reply is in doubt.
3. A member that is handed a committed LOAD takes no entry behind it. It writes the pieces to a file, which is
   its snapshot at that entry, and begins anew from there (`Node._load`).
4. No snapshot ends among pieces (`CommittedStream.whole_index`): those before it could be cut away.
5. No engine is fed past a LOAD. Only a node that has lost that snapshot would try, and its next life makes it
   again.
6. Commands wait for the engines, however short their usual wait is; but not for ever (`patience_us`).
"""

import hashlib
from collections.abc import Callable
from dataclasses import replace
from functools import partial

import google_crc32c

from azimuth.cluster.errors import WalFailed
from azimuth.cluster.raft import RaftNode
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.replica import ShardReplica
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot import store
from azimuth.cluster.shard.snapshot.manifest import Snapshot, decode
from azimuth.cluster.types import Index, NodeId, Offset

_INDEX_BYTES = 8
_PIECES_AHEAD = 4  # of the commit, so that a large file does not wait in memory
_ANEW_US = 30_000_000  # for a new engine and an election …
_LOADED_BYTES_US = 2  # … and so slowly a file may be written and loaded


def patience_us(size: int) -> int:
    """After which a shard that has taken a file of that size should serve again."""
    return _ANEW_US + size // _LOADED_BYTES_US


def decode_load(payload: bytes) -> tuple[Index, Snapshot]:
    """The index of the first piece, and the manifest."""
    return Index(int.from_bytes(payload[:_INDEX_BYTES], "little")), decode(payload[_INDEX_BYTES:])


class Upload:
    """The primary's part. Each step raises ValueError if the file cannot be taken, with the reason; then the
    shard's data are as they were."""

    def __init__(self, raft: RaftNode, replica: ShardReplica, manifest: Snapshot, seen: Offset) -> None:
        """`manifest` gets its place in log and stream here."""
        raft.reclaim_log()
        self.is_proposed = False  # the LOAD
        self._raft = raft
        self._replica = replica
        self._term = raft.term
        self._first = Index(raft.last_index + 1)
        self._last = replica.stream.index  # so all that is in the log is committed
        self._manifest = replace(manifest, offset=seen + manifest.size, stream_crc32c=manifest.crc32c)
        self._size, self._sha256, self._crc = 0, hashlib.sha256(), 0
        self._check()
        if replica.stream.offset != seen:
            raise ValueError("a client has written to the shard")

    def _check(self, draining_to: NodeId | None = None) -> None:
        """Rule 1."""
        raft, replica = self._raft, self._replica
        raft.reclaim_log()
        serves = replica.serving is Serving.PRIMARY and replica.draining_to == draining_to
        if not (serves and raft.is_leader and raft.term == self._term and raft.transferring_to is None):
            raise ValueError("this node is not the shard's primary, or is handing over")
        if raft.last_index != self._last:
            raise ValueError("something else has been written to the shard's log")

    @property
    def is_ahead(self) -> bool:
        """Of the commit, so far that the next step should wait. Clients would, for the last pieces."""
        leads = self._raft.is_leader and self._raft.term == self._term
        allowed = _PIECES_AHEAD if self._size < self._manifest.size else 0
        return leads and self._last - self._raft.commit_index > allowed

    def add(self, piece: bytes) -> None:
        self._check()
        if not 0 < len(piece) <= self._manifest.size - self._size:
            raise ValueError("the file has another size than its manifest says")
        self._last = self._raft.propose(EntryKind.PIECE, piece)
        self._size, self._crc = self._size + len(piece), google_crc32c.extend(self._crc, piece)
        self._sha256.update(piece)

    def finish(self) -> None:
        """When the drain is over, see `is_proposed`. It holds if it is committed: then it is the next
        primary's snapshot."""
        self._check()
        wanted = self._manifest
        if (self._size, self._sha256.hexdigest(), self._crc) != (wanted.size, wanted.sha256, wanted.crc32c):
            raise ValueError("the file is not that of its manifest")
        self._replica.drain(self._raft.node_id, self._propose_load)

    def _propose_load(self) -> bool:
        try:
            self._check(self._raft.node_id)
        except ValueError:
            return False
        manifest = replace(self._manifest, index=self._last + 1, term=self._term)
        self._raft.propose(EntryKind.LOAD, self._first.to_bytes(_INDEX_BYTES, "little") + manifest.encode())
        self._replica.restart_engine()  # rule 2
        self.is_proposed = True
        return False


class Assembly:
    """Rule 3: from a member's own log to its snapshots. If the disk refuses, WalFailed ends the node."""

    def __init__(
        self, load: Entry, raft: RaftNode, files: store.SnapshotFiles, on_done: Callable[[Snapshot], None]
    ) -> None:
        self._next, self._snapshot = decode_load(load.payload)
        self._position = 0
        self._raft = raft
        self._files = files
        self._on_done = on_done

    def start(self) -> None:
        """It may take the room that is kept for the log: without it the node could not go on at all."""
        self._files.run(partial(store.begin_part, snapshot=self._snapshot), self._go_on)

    def _go_on(self, result: object) -> None:
        _check_written(result)
        if self._next == self._snapshot.index:
            self._files.run(partial(store.finish_part, snapshot=self._snapshot), self._on_published)
            return
        (piece,) = self._raft.entries(self._next, self._next, 1)
        write = partial(
            store.write_part, snapshot=self._snapshot, position=self._position, data=piece.payload, note=False
        )
        self._next, self._position = Index(self._next + 1), self._position + len(piece.payload)
        self._files.run(write, self._go_on)

    def _on_published(self, result: object) -> None:
        _check_written(result)
        self._on_done(self._snapshot)


def _check_written(result: object) -> None:
    if isinstance(result, Exception):
        raise WalFailed(f"the data of a restore cannot be written: {result}")
