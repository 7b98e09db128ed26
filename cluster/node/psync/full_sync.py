"""Takes the snapshot for a full sync, and reads its file in chunks."""

from dataclasses import replace
from functools import partial

import google_crc32c

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.psync.compatibility import CHECKSUM_BYTES, FileCheck
from azimuth.cluster.node.psync.unsupported import Follower
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.shard.log_reader import CommittedLog, LogReader
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import Snapshot


class SnapshotDownload:
    """A snapshot of everything that is committed now, for one follower. It must be closed.

    `reader` is opened as soon as the snapshot exists, so that the log after it is kept during the download.
    Closing the download does not close `reader`.
    """

    def __init__(
        self,
        snapshots: ShardSnapshots,
        log: CommittedLog | None,
        follower: Follower,
        *,
        for_redis_7_0: bool,
        has_copy: bool,
    ) -> None:
        """Request the snapshot. `log` is None if no reader is needed. With `for_redis_7_0`, the file gets the
        RDB version of Redis 7.0 if its contents allow that. `has_copy` is as for `FileCheck`."""
        self.reader: LogReader | None = None
        self._snapshots = snapshots
        self._log = log
        self._file: ChunkReader | None = None
        self._make_check = partial(FileCheck, follower, for_redis_7_0=for_redis_7_0, has_copy=has_copy)
        self._check: FileCheck | None = None
        self._converter: FileConverter | None = None
        self._header = b""  # replaces that of the file
        self._is_closed = False
        self._failure = ""
        snapshots.take(self._on_taken, needs_digest=False)

    def _on_taken(self, snapshot: Snapshot | None, reason: str) -> None:
        if snapshot is None:
            self._failure = f"no snapshot could be taken: {reason}"
        elif self._is_closed:
            self._snapshots.release(snapshot)
        else:
            self._file = ChunkReader(self._snapshots, snapshot)
            self._check = self._make_check(snapshot.engine_version)
            self.reader = None if self._log is None else self._log.read_after(snapshot.point)

    def check(self) -> None:
        """Raise SnapshotInvalid if the snapshot could not be taken or read, or is damaged."""
        if failure := self._failure or (self._file is not None and self._file.failure):
            raise SnapshotInvalid(failure)

    def prepare(self) -> Snapshot | None:
        """Do the next piece of work that precedes the download. Returns the snapshot once it is ready, with
        the size of the download, and None until then. Raises SnapshotInvalid if the follower cannot
        load it."""
        file, check = self._file, self._check
        if file is None or check is None:
            return None
        if not check.is_done:
            check.feed(file.next_chunk(), is_last=file.is_complete)
            if not check.is_done and not file.is_complete:
                return None
            file.is_closed = True
            self._file = ChunkReader(self._snapshots, file.snapshot)
            if check.next_pass is not None:
                self._check = check.next_pass
                return None
            self._header = check.header
            self._converter = None if check.form is ListpackForm.ANY else FileConverter(check.form)
        return replace(file.snapshot, size=file.snapshot.size + check.added_bytes)

    @property
    def is_complete(self) -> bool:
        """Whether `next_chunk` has returned the whole file."""
        return self._file is not None and self._file.is_complete

    def next_chunk(self) -> bytes:
        """Return the next chunk of the prepared file, or b"" if it is still being read."""
        file = self._file
        assert file is not None, "it is prepared"
        start, chunk = file.returned_bytes, file.next_chunk()
        if self._header and chunk:
            if start == 0:
                chunk = self._header + chunk[len(self._header) :]
            before_checksum = max(0, file.snapshot.size - CHECKSUM_BYTES - start)
            chunk = chunk[:before_checksum].ljust(len(chunk), b"\0")  # it covered the old header
        if self._converter is not None and chunk:
            chunk = self._converter.feed(chunk) + (self._converter.finish() if file.is_complete else b"")
        return chunk

    def close(self) -> None:
        """Allow the snapshot to be deleted. Idempotent."""
        if not self._is_closed and self._file is not None:
            self._file.is_closed = True
            self._snapshots.release(self._file.snapshot)
        self._is_closed = True


class ChunkReader:
    """One pass over a snapshot's file, which reads one chunk ahead. The last chunk of a damaged file is never
    returned, so a follower cannot load that file."""

    def __init__(self, snapshots: ShardSnapshots, snapshot: Snapshot) -> None:
        self.snapshot = snapshot
        self.returned_bytes = 0
        self.failure = ""
        self.is_closed = False
        self._snapshots = snapshots
        self._chunk = b""  # read, but not yet returned
        self._crc = 0
        self._is_reading = False

    @property
    def is_complete(self) -> bool:
        return self.returned_bytes == self.snapshot.size

    def next_chunk(self) -> bytes:
        """Return the chunk that has been read, or b"" if there is none yet, and start reading the next."""
        chunk, self._chunk = self._chunk, b""
        self.returned_bytes += len(chunk)
        if not self._is_reading and not self.is_complete:
            self._is_reading = True
            self._snapshots.read_chunk(self.snapshot, self.returned_bytes, self._on_read)
        return chunk

    def _on_read(self, result: bytes | Exception) -> None:
        if self.is_closed:
            return
        if isinstance(result, Exception) or not result:
            self._fail(f"the snapshot cannot be read: {result or 'it is too short'}")
            return
        end, self._crc = self.returned_bytes + len(result), google_crc32c.extend(self._crc, result)
        if end >= self.snapshot.size and (end, self._crc) != (self.snapshot.size, self.snapshot.crc32c):
            self._fail("the snapshot does not match its checksum")
        else:
            self._chunk, self._is_reading = result, False

    def _fail(self, reason: str) -> None:
        self.failure = reason
        self._snapshots.reverify(self.snapshot)  # or the follower's next attempt would get the same file
