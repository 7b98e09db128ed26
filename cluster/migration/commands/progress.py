"""Reads the progress of a migration from the nodes, and waits until it has caught up."""

import time
from typing import Final

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.commands.report import (
    Goals,
    Report,
    are_comparable,
    describe,
    goals_of,
    has_reached,
    source_problem,
    summary,
    total,
)
from azimuth.cluster.migration.commands.target import POLL_S, Target
from azimuth.cluster.operations.progress import Part, Progress
from azimuth.cluster.operations.waiting import Waiter

COPY_POLL_S: Final = 0.5  # a copy takes long, and each poll costs the busy primaries time
COPIES_MAX: Final = 5  # of one source shard, while one command waits


def read_report(target: Target) -> Report:
    """Return the state of the migration, with a lag that is measured now."""
    primaries = target.primaries()
    if not any(
        status is not None and status.replication.state == "following" for status in primaries.values()
    ):
        return describe(primaries)
    source = target.source()
    return describe(target.primaries(), goals_of(source), source_problem(source))


class CatchUpWaiter:
    """A waiter whose timeout restarts whenever the migration gets closer to its source than it has been."""

    def __init__(self, timeout_s: float, on_progress: Progress) -> None:
        self._waiter = Waiter(timeout_s * slowness(), clock=time)
        self._on_progress = on_progress
        self._least_lag: int | None = None
        self._copied_bytes = 0
        self._first_copies: dict[tuple[str, str], int] = {}  # by shard and source

    def sleep_or_raise(self, report: Report, poll_s: float = POLL_S) -> None:
        """Show the progress in `report`, and sleep until the next poll. Raises AzimuthError if the migration
        has stopped or ended, or has made no progress for the timeout."""
        if report["state"] in ("none", "stopped", "cancelled", "promoted"):
            raise AzimuthError(summary(report))
        text = summary(report)
        self._on_progress(Part(text, report["copied"], 1) if report["state"] == "copying" else text)
        self._check_copies(report)
        sources = [source for shard in report["shards"] for source in shard["sources"]]
        copied_bytes = sum(source["copied_bytes"] for source in sources)
        lags = [source["lag_bytes"] for source in sources]
        lag = total(lags) if sources else None
        is_closer = lag is not None and (self._least_lag is None or lag < self._least_lag)
        is_source_saving = any(source["phase"] == "waiting" for source in sources)
        is_replacing = any(source["phase"] == "replacing" and not source["problem"] for source in sources)
        if is_closer or copied_bytes > self._copied_bytes or is_source_saving or is_replacing:
            self._waiter.deadline.extend()
        if is_closer or report["state"] == "copying":
            self._least_lag = lag
        self._copied_bytes = copied_bytes
        if self._waiter.deadline.has_passed:
            raise AzimuthError(f"no progress for {self._waiter.deadline.timeout_s:.0f} s; {text}")
        self._waiter.poll_s = poll_s
        self._waiter.sleep()

    def _check_copies(self, report: Report) -> None:
        """Raise AzimuthError if a copy starts again and again, which looks like progress."""
        for shard in report["shards"]:
            for source in shard["sources"]:
                first = self._first_copies.setdefault((shard["id"], source["name"]), source["copies"])
                if source["copies"] - first >= COPIES_MAX:
                    raise AzimuthError(
                        f"the copy keeps starting again: {source['copy_reason']}. If `azimuth events` shows "
                        "no failovers, raise the source's `client-output-buffer-limit replica` and "
                        "`repl-backlog-size`; the nodes keep trying"
                    )


def wait_until_caught_up(target: Target, waiter: CatchUpWaiter, lag_ms_max: int = 0) -> Report:
    """Wait until the copy is complete and everything that the source had then is committed, and return the
    report. With `lag_ms_max`, also wait until the lag is at most that. Raises AzimuthError as `waiter`
    does.
    """
    goals: Goals = {}
    while True:
        primaries = target.primaries()
        report = describe(primaries)
        sources = [it for status in primaries.values() if status for it in status.replication.sources]
        if report["state"] == "following":
            if not are_comparable(sources, goals):
                source = target.source()
                goals = goals_of(source)
                report = describe(primaries, goals, source_problem(source))
            elif report["caught_up"]:  # the nodes ask the server that they follow, which may be a replica
                report = describe(primaries, goals)
            is_close = not lag_ms_max or (report["lag_ms"] or 0) <= lag_ms_max
            if is_close and has_reached(sources, goals):
                return describe(primaries, goals)
        waiter.sleep_or_raise(report, COPY_POLL_S if report["state"] == "copying" else POLL_S)
