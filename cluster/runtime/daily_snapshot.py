"""A cluster's daily snapshot, by itself: no cron.

The primary of the first shard sees to it. It starts cluster/control/snapshots/daily.py, a process of
its own, so that bytes which go by cost the node's loop nothing, and it ends with the node. After a failover
the next primary looks again: one that is there is not made twice, and one that was interrupted begins anew.
"""

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, date, datetime
from pathlib import Path

from azimuth.cluster.runtime.config import SnapshotSettings
from azimuth.cluster.runtime.valkey.binary import GUARD, guarded
from azimuth.cluster.types import Log, NodeId

LOOK_S = 5.0
RETRY_S = 600.0  # after one that failed


class DailySnapshots:
    """`leads`: whether it is this node's turn."""

    def __init__(
        self,
        settings: SnapshotSettings,
        config: Path,
        scratch: Path,
        node: NodeId,
        leads: Callable[[], bool],
        log: Log,
    ) -> None:
        """`config`: the cluster's description. `scratch`: a directory with room for a shard's data. `node`:
        in whose name the others are asked."""
        self.settings = settings  # may be replaced while we run
        self._argv = [
            sys.executable,
            "-P",
            "-m",
            "azimuth.cluster.control.snapshots.daily",
            str(config),
            str(scratch),
            node,
        ]
        self.failed = 0
        self._last_failure = ""  # cleared by a success
        self._leads = leads
        self._log = log
        self._done: date | None = None
        self._not_before_s = 0.0

    def problems(self) -> list[str]:
        """Describe the failure of the last daily snapshot, while this node is the one to retry it."""
        is_due = self._last_failure and self.settings.retention_days and self._leads()
        return [f"the daily snapshot failed ({self._last_failure})"] if is_due else []

    async def run(self) -> None:
        """Until it is cancelled."""
        while True:
            await asyncio.sleep(LOOK_S)
            now = datetime.now(UTC)
            waits = now.date() == self._done or time.monotonic() < self._not_before_s
            if not waits and self.settings.retention_days and self.settings.is_due(now) and self._leads():
                await self._make(now.date())

    async def _make(self, day: date) -> None:
        try:
            process = await asyncio.create_subprocess_exec(
                *guarded(self._argv),
                stdin=subprocess.PIPE if GUARD == "pipe" else subprocess.DEVNULL,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
            )
        except OSError as error:
            self._failed(f"it cannot be started: {error.strerror}")
            return
        assert process.stdout is not None
        try:
            said = (await process.stdout.read()).decode(errors="replace").strip()
            code = await process.wait()
        except asyncio.CancelledError:
            process.kill()
            raise
        last = said.splitlines()[-1] if said else "it said nothing"
        if code == 0:
            self._done, self._last_failure = day, ""
            with suppress(ValueError):  # a warning at the very end, say
                last = json.loads(last)
            self._log.info("daily_snapshot", **(last if isinstance(last, dict) else {"said": last}))
        else:
            self._failed(last)

    def _failed(self, reason: str) -> None:
        self.failed += 1
        self._last_failure = reason
        self._not_before_s = time.monotonic() + RETRY_S
        self._log.warning("daily_snapshot_failed", reason=reason)
