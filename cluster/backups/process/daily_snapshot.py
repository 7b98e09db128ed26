"""Take the cluster's daily snapshot without an external scheduler.

The primary of the first shard runs cluster/backups/commands/daily.py as a child process, so that the data
does not pass through the node's event loop. The child dies with the node. After a failover the next primary
checks again: an existing snapshot is not repeated, and an interrupted snapshot is restarted.
"""

import asyncio
import json
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime
from pathlib import Path

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.runtime.settings.stores import store_setting
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.system.child_command import run_child
from azimuth.cluster.system.config import SnapshotSettings
from azimuth.cluster.types import Log, NodeId

POLL_S = 5.0
RETRY_S_MIN, RETRY_S_MAX = 15.0, 600.0  # the delay doubles after each failed snapshot


class DailySnapshots:
    """The scheduler of the cluster's daily snapshot. It acts only while the `leads` callback reports that
    this node is the primary of the first shard."""

    def __init__(
        self,
        settings: Callable[[], SnapshotSettings],
        config: Path,
        scratch: Path,
        node: NodeId,
        leads: Callable[[], bool],
        log: Log,
        values: Callable[[], Values] = dict,
    ) -> None:
        """Create the scheduler of the cluster's daily snapshot.

        `settings()` returns the schedule in effect. `config` is the path of cluster.toml. `scratch` is a
        directory with room for one shard's data. `node` is this node's id. `leads()` returns whether this
        node is the primary of the first shard, which takes the snapshot. `values()` returns the cluster-wide
        settings, which have the identity of the store.
        """
        self._settings = settings
        self._values = values
        self._directory = config.parent
        self._argv = [
            sys.executable,
            "-P",
            "-m",
            "azimuth.cluster.backups.commands.daily",
            str(config),
            str(scratch),
            node,
        ]
        self.failed = 0
        self._last_failure = ""  # cleared by a success
        self._leads = leads
        self._log = log
        self._done: date | None = None
        self._not_before_s = self._backoff_s = 0.0

    def problems(self) -> list[str]:
        """Return a message if the last daily snapshot failed and this node is responsible for retrying it,
        else []."""
        is_due = self._last_failure and self._settings().retention_days and self._leads()
        return [f"the daily snapshot failed ({self._last_failure})"] if is_due else []

    async def run(self) -> None:
        """Take the cluster's snapshot each day at the configured time, if this node is then the primary of
        the first shard. Runs until cancelled."""
        seen = self._settings(), self._store_identity()
        while True:
            await asyncio.sleep(POLL_S)
            now, settings = datetime.now(UTC), self._settings()
            # A corrected or new store should not wait for the retry or the next day.
            if (current := (settings, self._store_identity())) != seen:
                seen, self._done, self._not_before_s = current, None, 0.0
            waits = now.date() == self._done or time.monotonic() < self._not_before_s
            if not waits and settings.retention_days and settings.is_due(now) and self._leads():
                await self._make(now.date(), settings)

    def _store_identity(self) -> str:
        return self._values().get(store_setting(self._settings().store_in(self._directory)), "")

    async def _make(self, day: date, settings: SnapshotSettings) -> None:
        schedule = [settings.daily_at, str(settings.retention_days), settings.store, self._store_identity()]
        try:
            last = await run_child([*self._argv, *schedule])
        except AzimuthError as error:
            self._failed(str(error))
            return
        self._done, self._last_failure, self._backoff_s = day, "", 0.0
        with suppress(ValueError):  # the last line may be a warning instead of JSON
            last = json.loads(last)
        self._log.info("daily_snapshot", **(last if isinstance(last, dict) else {"said": last}))

    def _failed(self, reason: str) -> None:
        self.failed += 1
        self._last_failure = reason
        self._backoff_s = min(max(RETRY_S_MIN, 2 * self._backoff_s), RETRY_S_MAX)
        self._not_before_s = time.monotonic() + self._backoff_s
        self._log.warning("daily_snapshot_failed", reason=reason)
