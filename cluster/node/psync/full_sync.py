"""The RDB file that a follower receives in a full sync."""

from typing import Final

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.shard.log_reader import CommittedLog, LogReader
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import Snapshot

_FUNCTIONS_HEAD: Final = b"REDIS0010"  # the first version with functions
_END_WITHOUT_CHECKSUM: Final = b"\xff" + bytes(8)
_DUMP_TRAILER_BYTES: Final = 10  # the RDB version and a CRC-64


def functions_rdb(dump: bytes) -> bytes:
    """Convert the payload of FUNCTION DUMP to an RDB file with the same libraries and no keys."""
    return _FUNCTIONS_HEAD + dump[:-_DUMP_TRAILER_BYTES] + _END_WITHOUT_CHECKSUM


class SnapshotDownload:
    """A snapshot of everything that is committed now, read one chunk at a time. It must be closed.

    `snapshot` is None until it has been taken. `reader` is opened at that moment, so that the log after the
    snapshot is kept during the download. Closing the download does not close `reader`.
    """

    def __init__(self, snapshots: ShardSnapshots, log: CommittedLog | None) -> None:
        """Request the snapshot. `log` is None if no reader is needed."""
        self.snapshot: Snapshot | None = None
        self.reader: LogReader | None = None
        self._snapshots = snapshots
        self._log = log
        self._failure = ""
        self._chunk = b""  # read, but not yet returned
        self._position = self._crc = 0  # of all that has been read
        self._is_reading = self._is_closed = False
        snapshots.take(self._on_taken)

    def _on_taken(self, snapshot: Snapshot | None, reason: str) -> None:
        if snapshot is None:
            self._failure = f"no snapshot could be taken: {reason}"
        elif self._is_closed:
            self._snapshots.release(snapshot)
        else:
            self.snapshot = snapshot
            self.reader = None if self._log is None else self._log.read_after(snapshot.point)

    @property
    def is_complete(self) -> bool:
        """Whether `next_chunk` has returned the whole file."""
        return self.snapshot is not None and self._position == self.snapshot.size and not self._chunk

    def check(self) -> None:
        """Raise SnapshotInvalid if the snapshot could not be taken or read, or is damaged."""
        if self._failure:
            raise SnapshotInvalid(self._failure)

    def next_chunk(self) -> bytes:
        """Return the next chunk of the file, or b"" if it is still being read, and start reading the one
        after it. The last chunk of a damaged file is never returned."""
        assert self.snapshot is not None, "it has been taken"
        chunk, self._chunk = self._chunk, b""
        if not self._is_reading and self._position < self.snapshot.size:
            self._is_reading = True
            self._snapshots.read_chunk(self.snapshot, self._position, self._on_read)
        return chunk

    def _on_read(self, result: bytes | Exception) -> None:
        snapshot = self.snapshot
        assert snapshot is not None
        if self._is_closed:
            return
        if isinstance(result, Exception) or not result:
            self._fail(snapshot, f"the snapshot cannot be read: {result or 'it is too short'}")
            return
        position, crc = self._position + len(result), google_crc32c.extend(self._crc, result)
        if position >= snapshot.size and (position, crc) != (snapshot.size, snapshot.crc32c):
            self._fail(snapshot, "the snapshot does not match its checksum")
            return
        self._chunk, self._position, self._crc = result, position, crc
        self._is_reading = False

    def _fail(self, snapshot: Snapshot, reason: str) -> None:
        self._failure = reason
        self._snapshots.reverify(snapshot)  # or the follower's next attempt would get the same file

    def close(self) -> None:
        """Allow the snapshot to be deleted. Idempotent."""
        if not self._is_closed and self.snapshot is not None:
            self._snapshots.release(self.snapshot)
        self._is_closed = True
