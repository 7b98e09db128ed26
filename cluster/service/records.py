"""The service's persistent state: clusters, jobs, events, and resources such as users and groups.

The state is one SQLite file, and each change is durable when its method returns. The class is thread-safe.
`with records.changing()` makes several changes one transaction.
"""

import json
import re
import sqlite3
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.slowness import now_ms
from azimuth.cluster.errors import AzimuthError

FORMAT_VERSION: Final = 1
EVENTS_MAX: Final = 10_000
JOBS_MAX: Final = 1_000
_BUSY_S: Final = 10.0
_TABLES: Final = """
CREATE TABLE IF NOT EXISTS clusters (
    name TEXT PRIMARY KEY, directory TEXT NOT NULL UNIQUE, created_ms INTEGER NOT NULL, status TEXT NOT NULL,
    trouble TEXT NOT NULL, details TEXT NOT NULL);
CREATE TABLE IF NOT EXISTS jobs (
    number INTEGER PRIMARY KEY AUTOINCREMENT, cluster TEXT NOT NULL, work TEXT NOT NULL,
    arguments TEXT NOT NULL, state TEXT NOT NULL, said TEXT NOT NULL, begun_ms INTEGER NOT NULL,
    ended_ms INTEGER);
CREATE INDEX IF NOT EXISTS jobs_of_cluster ON jobs (cluster, state);
CREATE TABLE IF NOT EXISTS things (
    kind TEXT NOT NULL, name TEXT NOT NULL, body TEXT NOT NULL, PRIMARY KEY (kind, name));
CREATE TABLE IF NOT EXISTS events (
    number INTEGER PRIMARY KEY AUTOINCREMENT, at_ms INTEGER NOT NULL, kind TEXT NOT NULL,
    source TEXT NOT NULL, message TEXT NOT NULL);
"""


class RecordsError(AzimuthError):
    """The database cannot be read or written, for example on a full disk. Nothing was changed."""


@dataclass(frozen=True, slots=True)
class ClusterRecord:
    name: str
    directory: Path
    created_ms: int
    status: str  # "creating", "available", "updating", "snapshotting", "deleting", "create-failed"
    trouble: str = ""  # why the last job failed
    details: Mapping[str, Any] = field(default_factory=dict)  # settings that matter only to API clients

    @property
    def failed_updates(self) -> dict[str, str]:
        """The error message for each kind of update whose last job has failed."""
        return dict(self.details.get("failed_updates", {}))

    @property
    def shown_failures(self) -> dict[str, str]:
        """The failed updates that no user has dismissed."""
        dismissed = self.details.get("dismissed_updates", ())
        return {work: text for work, text in self.failed_updates.items() if work not in dismissed}


@dataclass(frozen=True, slots=True)
class Job:
    """A background job on one cluster."""

    number: int
    cluster: str
    work: str  # a name in operations.py
    arguments: Mapping[str, Any]
    state: str  # "waiting", "running", "done", "failed"
    said: str  # the progress text, or the error of a failed job
    begun_ms: int
    ended_ms: int | None = None

    @property
    def is_over(self) -> bool:
        return self.state in ("done", "failed")

    @property
    def percentage(self) -> float:
        """The progress in percent, parsed from a progress text such as `moving slots: 100 of 8,192`."""
        found = re.search(r"([\d,]+) of ([\d,]+)", self.said)
        done, total = (int(number.replace(",", "") or 0) for number in found.groups()) if found else (0, 0)
        return 100 * done / total if total else 0.0


@dataclass(frozen=True, slots=True)
class ServiceEvent:
    """An event of the service itself. Events within a cluster are logged by its nodes."""

    at_ms: int
    kind: str  # "cluster", "snapshot", "acl", "user", "parameter-group", "subnet-group"
    source: str
    message: str


class Records:
    def __init__(self, path: Path) -> None:
        """Open or create the database at `path`. Raises RecordsError."""
        self.lock = threading.RLock()
        self._depth = 0
        with _explained(path):
            self._database = sqlite3.connect(
                path, timeout=_BUSY_S, isolation_level=None, check_same_thread=False
            )
            path.chmod(0o600)
            self._database.execute("PRAGMA journal_mode = WAL")
            version = self._database.execute("PRAGMA user_version").fetchone()[0]
            if version > FORMAT_VERSION:
                raise RecordsError(f"{path}: written by a newer version of azimuth (format {version})")
            self._database.executescript(_TABLES)
            self._database.execute(f"PRAGMA user_version = {FORMAT_VERSION}")
        self._path = path

    def close(self) -> None:
        with self.lock:
            self._database.close()

    @contextmanager
    def changing(self) -> Iterator[None]:
        """Run the block as one transaction. Re-entrant."""
        with self.lock, _explained(self._path):
            if self._depth:
                yield
                return
            self._database.execute("BEGIN IMMEDIATE")
            self._depth += 1
            try:
                yield
                self._database.execute("COMMIT")
            except BaseException:
                if self._database.in_transaction:
                    self._database.execute("ROLLBACK")
                raise
            finally:
                self._depth -= 1

    def _write(self, sql: str, *values: object) -> int:
        """Execute a statement in a transaction and return the id of the inserted row."""
        with self.changing():
            return self._database.execute(sql, values).lastrowid or 0

    def _read(self, sql: str, *values: object) -> list[tuple[Any, ...]]:
        with self.lock, _explained(self._path):
            return self._database.execute(sql, values).fetchall()

    # -- clusters ------------------------------------------------------------------------------------------

    def clusters(self) -> list[ClusterRecord]:
        rows = self._read(
            "SELECT name, directory, created_ms, status, trouble, details FROM clusters ORDER BY name"
        )
        return [_cluster_of(row) for row in rows]

    def cluster(self, name: str) -> ClusterRecord | None:
        rows = self._read(
            "SELECT name, directory, created_ms, status, trouble, details FROM clusters WHERE name = ?", name
        )
        return _cluster_of(rows[0]) if rows else None

    def put_cluster(self, record: ClusterRecord) -> None:
        self._write(
            "INSERT OR REPLACE INTO clusters VALUES (?, ?, ?, ?, ?, ?)",
            record.name,
            str(record.directory),
            record.created_ms,
            record.status,
            record.trouble,
            json.dumps(record.details),
        )

    def set_status(self, name: str, status: str, trouble: str = "") -> None:
        self._write("UPDATE clusters SET status = ?, trouble = ? WHERE name = ?", status, trouble, name)

    def set_details(self, name: str, **changes: object) -> None:
        with self.changing():
            record = self.cluster(name)
            if record is not None:
                details = json.dumps({**record.details, **changes})
                self._write("UPDATE clusters SET details = ? WHERE name = ?", details, name)

    def set_update_failure(self, name: str, work: str, message: str) -> None:
        """Record why the update `work` of a cluster has failed. An empty `message` means success."""
        with self.changing():
            if (record := self.cluster(name)) is not None:
                failures = record.failed_updates | {work: message}
                self.set_details(name, failed_updates={kind: text for kind, text in failures.items() if text})
                self.set_dismissed(name, work, is_dismissed=False)

    def set_dismissed(self, name: str, work: str, *, is_dismissed: bool) -> None:
        """Record whether a user has dismissed the failure of the update `work`. The failure itself is kept,
        because the API must not report an ACL or a parameter group as applied."""
        with self.changing():
            if (record := self.cluster(name)) is not None:
                others = set(record.details.get("dismissed_updates", ())) - {work}
                self.set_details(name, dismissed_updates=sorted(others | {work} if is_dismissed else others))

    def drop_cluster(self, name: str) -> None:
        with self.changing():
            self._write("DELETE FROM clusters WHERE name = ?", name)
            self._write("DELETE FROM jobs WHERE cluster = ?", name)

    # -- jobs ----------------------------------------------------------------------------------------------

    def jobs(self, cluster: str | None = None, *, unfinished: bool = False, last: int = 100) -> list[Job]:
        """Return the most recent jobs of `cluster`, or of all clusters if it is None, oldest first. `last`
        limits their number, and -1 means no limit. With `unfinished`, only waiting and running jobs count."""
        rows = self._read(
            "SELECT number, cluster, work, arguments, state, said, begun_ms, ended_ms FROM jobs "
            "WHERE (? IS NULL OR cluster = ?) AND (NOT ? OR state IN ('waiting', 'running')) "
            "ORDER BY number DESC LIMIT ?",
            cluster, cluster, unfinished, last,
        )  # fmt: skip
        return [_job_of(row) for row in reversed(rows)]

    def job(self, number: int) -> Job | None:
        rows = self._read(
            "SELECT number, cluster, work, arguments, state, said, begun_ms, ended_ms FROM jobs "
            "WHERE number = ?", number,
        )  # fmt: skip
        return _job_of(rows[0]) if rows else None

    def add_job(self, cluster: str, work: str, arguments: Mapping[str, Any]) -> int:
        """Store a waiting job and return its number. Finished jobs beyond the newest JOBS_MAX are deleted."""
        with self.changing():
            number = self._write(
                "INSERT INTO jobs (cluster, work, arguments, state, said, begun_ms) "
                "VALUES (?, ?, ?, 'waiting', '', ?)",
                cluster, work, json.dumps(arguments), now_ms(),
            )  # fmt: skip
            self._write("DELETE FROM jobs WHERE number <= ? AND ended_ms IS NOT NULL", number - JOBS_MAX)
        return number

    def set_job(self, number: int, state: str, said: str) -> None:
        ended = now_ms() if state in ("done", "failed") else None
        self._write("UPDATE jobs SET state = ?, said = ?, ended_ms = ? WHERE number = ?",
                    state, said, ended, number)  # fmt: skip

    # -- resources: users, ACLs, groups, tags --------------------------------------------------------------

    def resources(self, kind: str) -> dict[str, dict[str, Any]]:
        """Return a dict of all stored API resources of one `kind`, such as "user" or "acl", keyed by name."""
        rows = self._read("SELECT name, body FROM things WHERE kind = ? ORDER BY name", kind)
        return {name: json.loads(body) for name, body in rows}

    def resource(self, kind: str, name: str) -> dict[str, Any] | None:
        rows = self._read("SELECT body FROM things WHERE kind = ? AND name = ?", kind, name)
        return json.loads(rows[0][0]) if rows else None

    def put_resource(self, kind: str, name: str, body: Mapping[str, Any]) -> None:
        self._write("INSERT OR REPLACE INTO things VALUES (?, ?, ?)", kind, name, json.dumps(body))

    def remove_resource(self, kind: str, name: str) -> None:
        self._write("DELETE FROM things WHERE kind = ? AND name = ?", kind, name)

    # -- events --------------------------------------------------------------------------------------------

    def add_event(self, kind: str, source: str, message: str) -> None:
        with self.changing():
            number = self._write(
                "INSERT INTO events (at_ms, kind, source, message) VALUES (?, ?, ?, ?)",
                now_ms(), kind, source, message,
            )  # fmt: skip
            self._write("DELETE FROM events WHERE number <= ?", number - EVENTS_MAX)

    def events(self) -> list[ServiceEvent]:
        """Return the service's events, oldest first."""
        rows = self._read("SELECT at_ms, kind, source, message FROM events ORDER BY number")
        return [ServiceEvent(*row) for row in rows]


def _cluster_of(row: tuple[Any, ...]) -> ClusterRecord:
    name, directory, created_ms, status, trouble, details = row
    return ClusterRecord(name, Path(directory), created_ms, status, trouble, json.loads(details))


def _job_of(row: tuple[Any, ...]) -> Job:
    number, cluster, work, arguments, *rest = row
    return Job(number, cluster, work, json.loads(arguments), *rest)


@contextmanager
def _explained(path: Path) -> Iterator[None]:
    try:
        yield
    except (sqlite3.Error, OSError) as error:
        raise RecordsError(f"{path}: {error}") from None
