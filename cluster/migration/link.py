"""The interface between a following shard and its connections to the sources.

A link does the I/O, the PSYNC handshake and the decoding of the RDB file. The node decides when to connect
and retry, parses the command stream, and counts offsets. A link reports its events in one of these orders:

    on_copy_started, on_copy_commands …, on_copy_finished, on_stream …        the source answered +FULLRESYNC
    on_continued, on_stream …                                                 the source answered +CONTINUE

`on_broken` or `on_failed` may end either sequence at any point. Events run from the event loop, never inside
a method of `Links` or `Link`, and none follows `close`. No text in an event may contain a password.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.migration.record import Definition, Position, Source
from azimuth.cluster.search.queries.definitions import Definitions

_WORD_COST: Final = 20


class ServerState(NamedTuple):
    """The facts about a source's server that show whether it has lost its data, or lacks new writes."""

    run_id: str  # changes with each restart
    keys: int  # in all databases
    loaded_keys: int | None = None  # how many keys the server started with; None if unknown
    previous_id: str = ""  # the replication id that the server's stream branched off
    previous_offset: int = 0  # the offset at which it branched off
    problem: str = ""  # why the server does not receive the source's writes
    is_replica: bool = False
    is_azimuth: bool = False  # it refuses a replica that has writes which its shard has lost
    has_reloaded_writes: bool = False  # it has restarted from an append-only file with every applied write


class CopyCommand(NamedTuple):
    """A command that recreates a key of the source's RDB file, or a part of one. A key's first command
    must replace it. Expiry times must be absolute, and keys that have already expired must be included."""

    database: int
    key: bytes
    words: Sequence[bytes]

    @property
    def cost(self) -> int:
        """The work of applying the command, as a number of bytes that take as long to copy."""
        return sum(map(len, self.words)) + _WORD_COST * len(self.words)


class LinkEvents(Protocol):
    wants_indexes: bool  # whether the node needs the index definitions of the RDB file
    # The stream has no write between this offset and the position. A server that has reached it lacks none.
    written_offset: int

    def wants(self, key: bytes) -> bool:
        """Return whether the node needs `key` of the RDB file. The link may skip other keys without
        converting them. This may be called from another thread."""
        ...

    def on_copy_started(self, replication_id: str, offset: int, total_bytes: int) -> None:
        """Handle +FULLRESYNC. `total_bytes` is the size of the RDB file or an estimate, or 0 if unknown."""
        ...

    def on_copy_commands(self, commands: Sequence[CopyCommand], read_bytes: int) -> None:
        """Handle the next keys of the RDB file. `read_bytes` is how much of the file has been read so far.
        `commands` may be empty, and should not exceed about a megabyte unless it is a single command."""
        ...

    def on_copy_finished(
        self,
        libraries: Sequence[bytes],
        database: int,
        *,
        has_keys: bool,
        indexes: Definitions | None = None,
        omissions: Sequence[str] = (),
    ) -> None:
        """Handle the end of the RDB file, after its checksum was verified.

        `libraries` holds the code of its function libraries. `database` is its field `repl-stream-db`, or 0.
        `has_keys` is whether the file had any key, wanted or not. `indexes` are its index definitions, if it
        has some and they are wanted. `omissions` describe the data that were left out.
        """
        ...

    def on_continued(self, replication_id: str) -> None:
        """Handle +CONTINUE. `replication_id` is the id in that reply, or the requested one if it has none."""
        ...

    def on_server_state(self, state: ServerState) -> None:
        """Handle the state of the server that the link replicates from. A link reports it before
        `on_copy_started` or `on_continued`, and then at intervals."""
        ...

    def on_stream(self, data: bytes) -> None:
        """Handle the next bytes of the command stream, unchanged and split anywhere."""
        ...

    def on_broken(self, reason: str) -> None:
        """Handle a failure that a new link may not have, such as a timeout or a refused login. The node
        closes this link, reports `reason` in its status and retries."""
        ...

    def on_failed(self, reason: str) -> None:
        """Handle a failure that stops the migration: a key that cannot be converted, or a source whose slots
        differ from the definition's or are being moved."""
        ...


class Link(Protocol):
    """One replication connection to the current primary of one source."""

    def pause(self) -> None:
        """Stop reading from the source (backpressure). The link must keep the connection alive, and must not
        count the pause towards its timeout. Events for data that was already read may still follow."""
        ...

    def resume(self) -> None: ...

    def acknowledge(self, offset: int) -> None:
        """Set the offset for REPLCONF ACK, which is committed in this shard. The link sends it soon, and
        repeats it every second."""
        ...

    def ask_offset(self, on_offset: Callable[[str, int], None]) -> None:
        """Ask the source for its current replication id and offset, with a request that is sent after this
        call. For a cluster the link first checks that the source still has exactly its slots, and that none
        is being moved (`on_failed`). `on_offset` is never called if the request fails."""
        ...

    def close(self) -> None:
        """Close the connection. Idempotent."""
        ...


class SpoolFile(Protocol):
    """A temporary file for the batches of one copy. `on_done` is called from the event loop."""

    def append(self, commands: Sequence[CopyCommand], on_done: Callable[[OSError | None], None]) -> None: ...

    def read(self, number: int, on_done: Callable[[Sequence[CopyCommand] | OSError], None]) -> None:
        """Read a batch. The first one has the number 0."""
        ...

    def close(self) -> None:
        """Delete the file."""
        ...


class Links(Protocol):
    """The services that a node needs to follow other servers."""

    def open(self, definition: Definition, source: Source, position: Position, events: LinkEvents) -> Link:
        """Connect to the primary that now serves `source`, and send `PSYNC replication_id offset+1`. If the
        position has no replication id, send `PSYNC ? -1`."""
        ...

    def new_spool_file(self) -> SpoolFile: ...

    def convert_restore(self, words: Sequence[bytes]) -> Sequence[Sequence[bytes]]:
        """Return commands that the engine accepts and that have the effect of the source's RESTORE command
        `words`. Raises ValueError with the reason if the payload cannot be converted."""
        ...

    def libraries_in(self, payload: bytes) -> Sequence[bytes]:
        """Return the code of each library in the payload of FUNCTION RESTORE. Raises ValueError if the
        payload is invalid."""
        ...
