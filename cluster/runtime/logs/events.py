"""The log events that a node keeps in its data directory, one JSON object per line.

| file | contents | read by |
|---|---|---|
| `events.jsonl` | the cluster's history as this node saw it | `azimuth events` |
| `audit.jsonl` | administrative requests | `azimuth logs --audit` |
| `refused.jsonl` | refused connections and logins | `azimuth logs --audit` |

A line reaches the disk within a second or two, and an audit event before its request is answered. Refusals
have their own file, so that a flood of them cannot rotate audit events away.

Contained client errors are also appended to the file that `CLIENT_ERRORS_VARIABLE` names, if it is set. The
test suite finds them there, however a cluster was started and even after its directory is deleted.
"""

import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.front.engine import client_errors
from azimuth.cluster.runtime.logs.rotating_file import LineFile, old_of

NAME: Final = "events.jsonl"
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
        "flushed",
        "member_slow",
        "member_slow_ended",
        "members_changed",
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
        events = LineFile(directory / NAME, BYTES_MAX)
        audit = LineFile(directory / AUDIT_NAME, AUDIT_BYTES_MAX)
        refused = LineFile(directory / REFUSED_NAME, AUDIT_BYTES_MAX)
        self._durable = (audit, refused)
        self._files = (
            dict.fromkeys(NOTABLE, events) | dict.fromkeys(AUDITED, audit) | dict.fromkeys(REFUSED, refused)
        )
        if path := os.environ.get(CLIENT_ERRORS_VARIABLE):
            self._files[client_errors.EVENT] = LineFile(Path(path), BYTES_MAX)

    def note(self, event: str, line: str) -> None:
        """Append the log `line` to the file for events of type `event`. There are files for cluster events,
        audit events and refused connections. Other event types are ignored."""
        if event in self._files:
            self._files[event].add(line)

    @property
    def is_synced(self) -> bool:
        return all(file.is_synced for file in self._durable)

    def sync(self) -> None:
        """Flush the audit log and the log of refused connections and logins to disk. Thread-safe."""
        for file in self._durable:
            if not file.is_synced:
                file.sync()


def read_events(directory: Path) -> bytes:
    """Return a node's events as JSON lines, oldest first, or b"" if it has none. Some lines may be
    incomplete."""
    data = b""
    for path in (old_of(directory / NAME), directory / NAME):
        with suppress(OSError):
            data += path.read_bytes()
    return data
