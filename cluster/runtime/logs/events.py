"""What a node keeps of its own log beside its data, one JSON object a line.

| file | what | for |
|---|---|---|
| `events.jsonl` | what it saw of the cluster's history | `azimuth events` |
| `audit.jsonl` | administrative acts | `azimuth logs --audit` |
| `refused.jsonl` | refused connections and logins | the same |

A line is on disk within a second or two, and an act before it is answered. The refused have a file of their
own: however many they are, they push no act out.
"""

from contextlib import suppress
from pathlib import Path
from typing import Final

from azimuth.cluster.runtime.logs.rotating_file import LineFile, old_of

NAME: Final = "events.jsonl"
AUDIT_NAME: Final = "audit.jsonl"
REFUSED_NAME: Final = "refused.jsonl"
BYTES_MAX: Final = 500_000  # some thousand events
AUDIT_BYTES_MAX: Final = 8 << 20
NOTABLE: Final = frozenset(
    {
        "all_logs_lost",
        "daily_snapshot",
        "daily_snapshot_failed",
        "data_loss_accepted",
        "failover_started",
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
    """For one process."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        events = LineFile(directory / NAME, BYTES_MAX)
        audit = LineFile(directory / AUDIT_NAME, AUDIT_BYTES_MAX)
        refused = LineFile(directory / REFUSED_NAME, AUDIT_BYTES_MAX)
        self._durable = (audit, refused)
        self._files = (
            dict.fromkeys(NOTABLE, events) | dict.fromkeys(AUDITED, audit) | dict.fromkeys(REFUSED, refused)
        )

    def note(self, event: str, line: str) -> None:
        """If this is an event for one of the files."""
        if event in self._files:
            self._files[event].add(line)

    @property
    def is_synced(self) -> bool:
        return all(file.is_synced for file in self._durable)

    def sync(self) -> None:
        """From any thread."""
        for file in self._durable:
            if not file.is_synced:
                file.sync()


def read_events(directory: Path) -> bytes:
    """Lines of JSON, the oldest first; some may be torn. Nothing of a node that has none."""
    data = b""
    for path in (old_of(directory / NAME), directory / NAME):
        with suppress(OSError):
            data += path.read_bytes()
    return data
