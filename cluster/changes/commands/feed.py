"""A change feed of the cluster in a directory, for callers that may block."""

import time
from collections.abc import Iterator
from functools import partial
from typing import Final, Self

from azimuth.cluster.archive.commands.keys import open_keys
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.backups.commands.known_stores import open_for_reading
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.changes.archived_logs import ArchivedLogs
from azimuth.cluster.changes.commands.node_logs import Administrator, NodeLogs
from azimuth.cluster.changes.cuts import UnknownTimes
from azimuth.cluster.changes.events import Change
from azimuth.cluster.changes.key_filter import KeyFilter
from azimuth.cluster.changes.log_protocol import Kind
from azimuth.cluster.changes.reader import NOW, FeedGone, Now, Reader
from azimuth.cluster.changes.tokens import Token
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.stopped_settings import config_with
from azimuth.cluster.errors import AzimuthError

BATCH_INTERVAL_S: Final = 1.0
ARCHIVE_WAIT_S: Final = 30.0  # for entries that the nodes have compacted while they were being archived
ARCHIVE_POLL_S: Final = 1.0
WAIT_S: Final = 0.1  # how soon a retry or a new shard is noticed


class Feed:
    """A reader with its connections and its archive. It must be closed. Its methods raise AzimuthError."""

    def __init__(
        self,
        launcher: Launcher,
        login: Login | Administrator | None,
        key_filter: KeyFilter,
        start: Now | int | Token,
    ) -> None:
        self._launcher, self._cluster_id, self._filter = launcher, launcher.topology.cluster_id, key_filter
        self._wait_until_s = float("-inf")
        self._logs = NodeLogs(launcher, login)
        try:
            self.table = self._logs.command_table()
            self._archive = _archive_of(launcher, self._logs)
            self.restart(start)
        except BaseException:
            self._logs.close()
            raise

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self._logs.close()

    @property
    def unreachable(self) -> str:
        """Why no node answers, or "" if one does. The feed waits for the nodes without a limit."""
        return self._logs.unreachable

    def has_begun_stream(self, name: str) -> bool:
        """Return whether `record_stream` was ever called for `name` in this cluster."""
        return self._logs.ask_about_stream(Kind.HAS_STREAM, name)

    def record_stream(self, name: str) -> None:
        self._logs.ask_about_stream(Kind.ADD_STREAM, name)

    def restart(self, start: Now | int | Token) -> None:
        """Replace `reader` with one that begins at `start`."""
        self._logs.forget_calls()
        self.reader = Reader(self._cluster_id, self._logs, self._archive, self.table, self._filter, start)

    def batches(self, until: Now | int | None = None) -> Iterator[list[Change]]:
        """Yield the reader's batches until it has finished. An empty one follows as soon as the start is
        known, and after each second without changes. `until` is as for `stop_at`, or in the future."""
        due_s, has_started = time.monotonic() + BATCH_INTERVAL_S, False
        while until is not None or not self.reader.is_finished:
            if until is not None and (until is NOW or until <= time.time() * 1000):
                self.reader.stop_at(until)
                until = None
            changes = self._poll()
            if starts := not has_started and self.reader.token() is not None:
                has_started = True
            if changes or starts or time.monotonic() >= due_s:
                yield changes
                due_s = time.monotonic() + BATCH_INTERVAL_S
            elif self.reader.is_idle:
                self._logs.wait(WAIT_S)

    def _poll(self) -> list[Change]:
        try:
            return self.reader.poll()
        except UnknownTimes as error:
            later = "now" if error.following_ms is None else time_text(error.following_ms)
            raise AzimuthError(f"{error}: start all its members, or give `--until {later}`") from None
        except FeedGone as gone:
            earliest_ms, now_s = gone.earliest_ms, time.monotonic()
            if gone.may_be_archived:
                if now_s > self._wait_until_s + ARCHIVE_WAIT_S:  # an earlier wait has succeeded
                    self._wait_until_s = now_s + ARCHIVE_WAIT_S
                if now_s < self._wait_until_s:
                    time.sleep(ARCHIVE_POLL_S)
                    return []
            if self._archive is None and _archive_of(self._launcher, self._logs) is not None:
                message = (
                    f"the nodes no longer have those changes ({gone}), but the cluster now has an archive"
                )
                raise AzimuthError(f"{message}: start the command again from its last token") from None
            start = "now" if earliest_ms is None else time_text(earliest_ms)
            advice = (
                "" if self._archive else ". `azimuth snapshot schedule --archive-days` keeps changes for days"
            )
            message = (
                f"the changes from that position cannot be read ({gone}). The earliest is `--from {start}`"
            )
            raise FeedGone(message + advice, earliest_ms) from None


def _archive_of(launcher: Launcher, logs: NodeLogs) -> ArchivedLogs | None:
    """Return the cluster's archive, if it has one. Its store and key are used only when the nodes lack a
    position.

    The settings are requested like the logs. A node's host has no certificate for the admin service, and its
    cluster.toml lacks the changes of `azimuth snapshot schedule`.
    """
    settings = config_with(launcher.config, logs.archive_settings()).snapshots
    cluster_id = launcher.topology.cluster_id
    if not settings.archive_days:
        return None
    store = RepositoryStore(open_for_reading(launcher, settings.store_in(launcher.directory)))
    return ArchivedLogs(store, cluster_id, partial(open_keys, store, cluster_id, launcher.config.encryption))
