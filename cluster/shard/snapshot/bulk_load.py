"""Replaces a running shard's data with a data file, which is far faster than writing its keys. Pure.

    PIECE, PIECE, … PIECE, LOAD        entries of the log; LOAD holds the file's manifest

The file goes through the log, so it is as durable as any write, and a shard gets all of it or none.

1. A load replaces only data that the caller has seen. The primary accepts it only if the stream is at the
   offset that the caller names and no other entry is appended in between. Pieces without a LOAD are ignored.
2. The primary stops its engine when it proposes the LOAD, because later effects of that engine would follow
   the LOAD in the log without being based on its data. It drains first, as for a planned failover, so no
   reply is in doubt.
3. A member that receives a committed LOAD applies no later entry. It writes the pieces to a file and installs
   that as its snapshot at the LOAD's index (`Node._load`).
4. No snapshot ends among the pieces (`CommittedStream.whole_index`), because the earlier pieces could then be
   compacted away.
5. No engine is fed past a LOAD. Only a node that has lost that snapshot would try, and it recreates the
   snapshot after a restart.
6. Commands wait for the engines to load even beyond their usual timeout, but not for ever
   (`load_timeout_us`).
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
from azimuth.cluster.shard.snapshot.manifest import LOAD_INDEX_BYTES, Snapshot, decode_load
from azimuth.cluster.types import Index, NodeId, Offset

_PIECES_AHEAD = 4  # uncommitted pieces allowed, so that a large file does not pile up in memory
_RESTART_US = 30_000_000  # time allowed for an engine restart and an election
_LOADED_BYTES_US = 2  # lowest expected rate of writing and loading a file, in bytes per microsecond


def load_timeout_us(size: int) -> int:
    """Return the timeout in microseconds for a shard to load a restored data file of `size` bytes and serve
    again."""
    return _RESTART_US + size // _LOADED_BYTES_US


class Upload:
    """The primary's side of a bulk load, which replaces the shard's data with an RDB file that is sent
    through the Raft log.

    Each step raises ValueError with the reason if the file cannot be accepted. The shard's data is then
    unchanged.
    """

    def __init__(self, raft: RaftNode, replica: ShardReplica, manifest: Snapshot, seen: Offset) -> None:
        """Begin uploading an RDB file that will replace the shard's data.

        `manifest` describes the file. Its replication offset and stream checksum are ignored and computed
        here. `seen` is the shard's committed replication offset when the caller last inspected the shard.
        Raises ValueError if that offset has changed, because the upload would overwrite client writes that
        the caller has not seen.
        """
        self.is_proposed = False  # whether the LOAD entry has been proposed
        self._raft = raft
        self._replica = replica
        self._term = raft.term
        self._first = Index(replica.stream.index + 1)
        self._last = replica.stream.index  # so `_check` requires that the whole log is committed
        self._manifest = replace(manifest, offset=seen + manifest.size, stream_crc32c=manifest.crc32c)
        self._size, self._sha256, self._crc = 0, hashlib.sha256(), 0
        self._check()
        if replica.stream.offset != seen:
            raise ValueError("a client has written to the shard")

    def _check(self, draining_to: NodeId | None = None) -> None:
        """Raise ValueError if the upload of an RDB file to the shard cannot continue. This node must still be
        the serving primary. The Raft log must have received nothing but the file's chunks since the upload
        began."""
        raft, replica = self._raft, self._replica
        raft.reclaim_log()
        serves = replica.serving is Serving.PRIMARY and replica.draining_to == draining_to
        if not (serves and raft.is_leader and raft.term == self._term and raft.transferring_to is None):
            raise ValueError("this node is not the shard's primary, or is handing over")
        if raft.last_index != self._last:
            raise ValueError("something else has been written to the shard's log")

    @property
    def should_pause(self) -> bool:
        """Whether the upload of an RDB file should pause because too many of its chunks are uncommitted
        (backpressure).

        After the last chunk, the upload pauses until all chunks are committed. This keeps the final step
        short, which matters because that step blocks client commands.
        """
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
        """Verify the uploaded RDB file and start replacing the shard's data with it.

        This pauses new client commands and waits for the in-flight ones. It then proposes a LOAD entry to
        Raft. If that entry commits, the file replaces the shard's data and becomes the next primary's
        snapshot.

        This method may return before the wait ends, so the caller must check `is_proposed` once the pause is
        over. `is_proposed` stays False if the in-flight commands write data or time out, or if this node
        stops being primary.
        """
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
        self._raft.propose(
            EntryKind.LOAD, self._first.to_bytes(LOAD_INDEX_BYTES, "little") + manifest.encode()
        )
        self._replica.restart_engine()  # no effect of this engine may follow the LOAD
        self.is_proposed = True
        return False


class Assembly:
    """A task that reassembles an uploaded RDB file from its chunks in the Raft log and stores it as a
    snapshot. A disk error raises WalFailed, which stops the node."""

    def __init__(
        self, load: Entry, raft: RaftNode, files: store.SnapshotFiles, on_done: Callable[[Snapshot], None]
    ) -> None:
        self._next, self._snapshot = decode_load(load.payload)
        self._position = 0
        self._raft = raft
        self._files = files
        self._on_done = on_done

    def start(self) -> None:
        """Start writing the snapshot file. It may use the disk space reserved for the log, because the node
        cannot continue without this file."""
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
