"""Forwards new log lines to a destination, and remembers the progress for the next run.

Lines that the destination has not accepted are kept as a backlog, which is saved with the read positions. So
a retry, also in a later run, repeats no delivered line. A log is not read further while it has a backlog,
which bounds the memory and keeps its lines in order. All other logs continue.
"""

import json
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from azimuth.cluster.control.aws import NotSent
from azimuth.cluster.control.monitoring.logs import HERE, Line, Positions, Source


class LinesNotSent(NotSent):
    """An error raised when a destination has not accepted the lines `unsent`. It has accepted all others."""

    def __init__(self, message: str, unsent: Sequence[Line], *, is_transient: bool = False) -> None:
        super().__init__(message, is_transient=is_transient)
        self.unsent = list(unsent)


class LogReader(Protocol):
    def read(self, paused: Collection[Source] = ()) -> list[Line]:
        """Return the new lines of all logs that are not `paused`."""


class Checkpoint:
    """The progress of forwarding to one destination, in a file that all destinations share."""

    def __init__(self, path: Path, destination: str) -> None:
        self._path = path
        self._destination = destination
        self._backlog_key = f"backlog of {destination}"
        stored = self._load()
        self.positions: Positions = stored.get(destination, {})
        self.backlog: list[Line] = stored.get(self._backlog_key, [])

    def _load(self) -> dict[str, Any]:
        with suppress(OSError, ValueError):
            stored = json.loads(self._path.read_bytes())
            if isinstance(stored, dict):
                return stored
        return {}

    def save(self) -> None:
        """Write the file atomically. Only its owner may read it, because the backlog can hold audit lines."""
        stored = {**self._load(), self._destination: self.positions, self._backlog_key: self.backlog}
        if not self.backlog:
            del stored[self._backlog_key]
        new = self._path.with_suffix(f".{os.getpid()}.new")  # another process may save at the same time
        new.touch(0o600)
        new.write_text(json.dumps(stored), encoding="utf-8")
        new.replace(self._path)


class Forwarder:
    def __init__(self, reader: LogReader, send: Callable[[list[Line]], None], checkpoint: Checkpoint) -> None:
        """Create a forwarder from `reader`, which must advance `checkpoint.positions`, to `send`."""
        self.lines_sent = 0
        self._reader = reader
        self._send = send
        self._checkpoint = checkpoint

    def forward(self, *, retry: bool = True) -> None:
        """Send the new lines, and with `retry` the backlog first. Raises LinesNotSent if some remain."""
        checkpoint = self._checkpoint
        had_backlog = bool(checkpoint.backlog)
        self._forward_once(retry=retry)
        if had_backlog and retry:  # the logs that were paused may have more lines
            self._forward_once(retry=False)

    def _forward_once(self, *, retry: bool) -> None:
        checkpoint = self._checkpoint
        new = self._reader.read({(line["log"], line.get("node", HERE)) for line in checkpoint.backlog})
        for line in new:
            line.pop(
                "keys", None
            )  # of a slow command; the destination's readers may not be allowed to see them
        lines, waiting = (checkpoint.backlog + new, []) if retry else (new, checkpoint.backlog)
        unsent = lines
        try:
            self._send(lines)
            unsent = []
        except LinesNotSent as error:
            unsent = error.unsent
            raise
        finally:
            checkpoint.backlog = waiting + unsent
            self.lines_sent += len(lines) - len(unsent)
            if len(unsent) < len(lines):  # otherwise the next run can read the same lines again
                checkpoint.save()
