"""The interface for writing a snapshot from a fork of the engine that serves a node's clients."""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.types import Offset

# The error of a dump that may be repeated at once, because nothing is wrong with the node.
ENDED_BY_COMMAND: Final = "a client's command has ended the engine's child process"


class CheckIncomplete(OSError):
    """A part of a snapshot file could not be checked, so it is unknown whether an engine can load it."""


class DumpCheck(Protocol):
    """A validator that reads one snapshot file as a stream, with memory for one value at a time. It runs on
    the thread for file operations."""

    @property
    def progress(self) -> int:
        """A number that grows while a long call is still working. Any thread may read it."""
        ...

    def feed(self, data: bytes) -> None:
        """Read the next bytes of the file. May raise SnapshotInvalid or CheckIncomplete."""
        ...

    def finish(self) -> bool:
        """Return True if the bytes read so far are a whole snapshot that an engine can load, and False if the
        validator must be fed the file once more. Raises SnapshotInvalid or CheckIncomplete otherwise."""
        ...

    def close(self) -> None:
        """Release the validator's resources. It is always called last, also after an error."""
        ...


class EngineForks(Protocol):
    """The operations that fork the serving engine, be it a replica or a primary. Methods return immediately,
    and callbacks run later from the event loop."""

    def fork_dump(
        self, name: str, on_forked: Callable[[Offset], None], on_dumped: Callable[[str], None]
    ) -> None:
        """Fork the engine, and let the child write the data to the snapshot file `name`.

        `on_forked(offset)` is called as soon as the fork has happened, with the exact replication offset of
        the file's data. Then `on_dumped(error)` reports the result. An empty `error` means that the file is
        complete but not yet synced. A failure leaves no file, and may be reported without `on_forked`.

        Only one dump runs at a time. The caller cancels it before it promotes or demotes the engine.
        """
        ...

    def cancel_dump(self) -> None:
        """End the running dump, if any. No callback follows, and no file appears afterwards."""
        ...

    def new_check(self, offset: Offset) -> DumpCheck:
        """Create a validator for a file that was forked at `offset`."""
        ...

    def has_memory_for_replay(self, snapshot_bytes: int, engines: int = 1) -> bool:
        """Return whether so many further `engines` with all data fit in memory now. `snapshot_bytes` is the
        size of the newest snapshot file, or 0."""
        ...
