"""One attempt to read from a source: the link, and the data that it has delivered but that is not applied."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.migration.link import CopyCommand, Link, LinkEvents, ServerState
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.search.queries.definitions import Definitions

BUFFER_BYTES_MAX: Final = 4 << 20  # above this the link is paused, until half of it is applied
BATCH_BYTES: Final = 256 << 10  # a few milliseconds of work for the node and for the engine


class CopyEnd(NamedTuple):
    replication_id: str
    offset: int  # of the source's stream
    libraries: Sequence[bytes]
    database: int
    has_keys: bool
    indexes: Definitions | None
    omissions: Sequence[str]


class Connection:
    """A buffer for the events of one link (`LinkEvents`), with backpressure."""

    def __init__(
        self,
        open_link: Callable[[LinkEvents], Link],
        scope: Scope,
        wake: Callable[[], None],
        written_offset: int,
    ) -> None:
        self.written_offset = written_offset
        self.replication_id = ""  # "" until the source has answered PSYNC
        self.copy_offset: int | None = None  # None unless the source sends a full copy
        self.copy_end: CopyEnd | None = None
        self.server: ServerState | None = None  # the latest report
        self.read_bytes = self.total_bytes = 0  # of the copy
        self.stream_bytes = 0  # received so far
        self.broken_because = ""
        self.failed_because = ""
        self.copied: deque[tuple[CopyCommand, int]] = deque()  # each with its size
        self.stream: deque[bytes] = deque()
        self.wants, self.wants_indexes = scope.owns, scope.supplies_indexes
        self._wake = wake
        self._buffered_bytes = 0
        self._is_paused = False
        self.link = open_link(self)

    def take_copied(self) -> list[CopyCommand]:
        """Remove and return about `BATCH_BYTES` of the copy's commands."""
        commands, size = [], 0
        while self.copied and size < BATCH_BYTES:
            command, command_bytes = self.copied.popleft()
            commands.append(command)
            size += command_bytes
        self._count(-size)
        return commands

    def take_stream(self) -> bytes:
        """Remove and return up to `BATCH_BYTES` of the stream."""
        pieces, size = [], 0
        while self.stream and size + len(self.stream[0]) <= BATCH_BYTES:
            pieces.append(self.stream.popleft())
            size += len(pieces[-1])
        self._count(-size)
        return b"".join(pieces)

    def _count(self, added_bytes: int) -> None:
        self._buffered_bytes += added_bytes
        if self.broken_because:
            return
        if not self._is_paused and self._buffered_bytes > BUFFER_BYTES_MAX:
            self._is_paused = True
            self.link.pause()
        elif self._is_paused and self._buffered_bytes <= BUFFER_BYTES_MAX // 2:
            self._is_paused = False
            self.link.resume()

    # -- `LinkEvents` --------------------------------------------------------------------------------------

    def on_copy_started(self, replication_id: str, offset: int, total_bytes: int) -> None:
        self.replication_id, self.copy_offset, self.total_bytes = replication_id, offset, total_bytes
        self._wake()

    def on_copy_commands(self, commands: Sequence[CopyCommand], read_bytes: int) -> None:
        sizes = [command.cost for command in commands]
        self.copied.extend(zip(commands, sizes, strict=True))
        self.read_bytes = read_bytes
        self._count(sum(sizes))
        self._wake()

    def on_copy_finished(
        self,
        libraries: Sequence[bytes],
        database: int,
        *,
        has_keys: bool,
        indexes: Definitions | None = None,
        omissions: Sequence[str] = (),
    ) -> None:
        self.copy_end = CopyEnd(
            self.replication_id, self.copy_offset or 0, libraries, database, has_keys, indexes, omissions
        )
        self._wake()

    def on_continued(self, replication_id: str) -> None:
        self.replication_id = replication_id
        self._wake()

    def on_server_state(self, state: ServerState) -> None:
        self.server = state

    def on_stream(self, data: bytes) -> None:
        self.stream.extend(data[at : at + BATCH_BYTES] for at in range(0, len(data), BATCH_BYTES))
        self.stream_bytes += len(data)
        self._count(len(data))
        self._wake()

    def on_broken(self, reason: str) -> None:
        self.broken_because = reason or "the connection was lost"
        self.link.close()
        self._wake()

    def on_failed(self, reason: str) -> None:
        self.failed_because = reason
        self.on_broken(reason)
