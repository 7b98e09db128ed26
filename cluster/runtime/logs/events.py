"""The log events that a node keeps in its data directory, one JSON object per line.

| file | contents | read by |
|---|---|---|
| `events.jsonl` | the cluster's history as this node saw it | `azimuth events` |
| `flushes.jsonl` | each FLUSHALL and FLUSHDB | `azimuth events` |
| `audit.jsonl` | administrative requests | `azimuth logs --audit` |
| `refused.jsonl` | refused connections and logins | `azimuth logs --audit` |

A line reaches the disk within a second or two, and an audit event before its request is answered. Refusals
and flushes have their own files, so that a flood of them cannot rotate other events away.

Contained client errors are also appended to the file that `CLIENT_ERRORS_VARIABLE` names, if it is set. The
test suite finds them there, however a cluster was started and even after its directory is deleted.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.front.clients import client_errors
from azimuth.cluster.runtime.logs.background_writer import BackgroundWriter, flush_writers
from azimuth.cluster.runtime.logs.rotating_file import LineFile, old_of
from azimuth.cluster.types import Subscribers

NAME: Final = "events.jsonl"
FLUSHES_NAME: Final = "flushes.jsonl"
HISTORY_NAMES: Final = (NAME, FLUSHES_NAME)
AUDIT_NAME: Final = "audit.jsonl"
REFUSED_NAME: Final = "refused.jsonl"
CLIENT_ERRORS_VARIABLE: Final = "AZIMUTH_CLIENT_ERRORS_FILE"
BYTES_MAX: Final = 500_000  # a few thousand events
AUDIT_BYTES_MAX: Final = 8 << 20
NOTABLE: Final = frozenset(
    {
        "all_logs_lost",
        "archive_failed",
        "archive_gap",
        "archive_history_lost",
        "archive_pruning_failed",
        "archive_repaired",
        "archive_resumed",
        "archive_store_unsuitable",
        "clock_skew",
        "clock_skew_ended",
        "daily_snapshot",
        "daily_snapshot_failed",
        "data_loss_accepted",
        "failover_started",
        "following_copied",
        "following_copy_started",
        "following_ended",
        "following_link_broken",
        "following_started",
        "following_stopped",
        "member_slow",
        "member_slow_ended",
        "members_changed",
        "membership_reverted",
        "mismatch_found",
        "mismatch_repaired",
        "move_over",
        "node_found",
        "node_lost",
        "node_started",
        "node_stopped",
        "replacement_begun",
        "replacement_failed",
        "replacement_needed",
        "serving_changed",
        "snapshot_failed",
        "snapshot_taken",
    }
)


AUDITED: Final = frozenset({"administered"})
REFUSED: Final = frozenset({"login_refused", "client_refused", "administrator_refused", "peer_refused"})


class History:
    """The event and audit files of one node. Only one process may write them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.on_dropped = Subscribers[[str, int]]()  # with a file name and a count, on a writer's thread
        audit = LineFile(directory / AUDIT_NAME, AUDIT_BYTES_MAX)
        refused = LineFile(directory / REFUSED_NAME, AUDIT_BYTES_MAX)
        self._durable = {audit: self._make_writer(audit), refused: self._make_writer(refused)}
        self._writers = (
            dict.fromkeys(NOTABLE, self._make_writer(LineFile(directory / NAME, BYTES_MAX)))
            | {"flushed": self._make_writer(LineFile(directory / FLUSHES_NAME, BYTES_MAX))}
            | dict.fromkeys(AUDITED, self._durable[audit])
            | dict.fromkeys(REFUSED, self._durable[refused])
        )
        if path := os.environ.get(CLIENT_ERRORS_VARIABLE):
            self._writers[client_errors.EVENT] = self._make_writer(LineFile(Path(path), BYTES_MAX))

    def _make_writer(self, file: LineFile) -> BackgroundWriter:
        return BackgroundWriter(file.add, lambda count: self.on_dropped.notify(file.path.name, count))

    def note(self, event: str, line: str) -> None:
        """Queue the log `line` for the file of events of type `event`. There are files for cluster events,
        audit events and refused connections. Other event types are ignored."""
        if event in self._writers:
            self._writers[event].add(line)

    def flush(self) -> None:
        """Wait briefly until the queued lines can be read from their files. Call this on another thread than
        the event loop's."""
        flush_writers(set(self._writers.values()))

    @property
    def is_synced(self) -> bool:
        return all(writer.is_empty and file.is_synced for file, writer in self._durable.items())

    def sync(self) -> None:
        """Flush the audit log and the log of refused connections and logins to disk. Thread-safe."""
        flush_writers(self._durable.values())
        for file in self._durable:
            if not file.is_synced:
                file.sync()


def read_events(directory: Path) -> bytes:
    """Return a node's events as JSON lines, or b"" if it has none. Some lines may be incomplete."""
    data = b""
    for name in HISTORY_NAMES:
        for path in (old_of(directory / name), directory / name):
            with suppress(OSError):
                lines = path.read_bytes()
                data += lines + b"\n" if lines and not lines.endswith(b"\n") else lines
    return data
