"""Confirms a time that lies after the last segment of an idle shard.

Such a shard has either taken no write, or has taken one and could not reach the store. Only its next segment
shows which. Without that segment, the data of the time count as incomplete. The end of a history is the
exception: it stands for all that the archive has, and the command names the time of the idle shard.
"""

import time
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from typing import Final

from azimuth.cluster.archive.commands.choose import RUNNING_LAG_MS, Choice
from azimuth.cluster.archive.commands.listing import summarize, with_relisting
from azimuth.cluster.archive.commands.times import time_text
from azimuth.cluster.archive.plan import plan_restore
from azimuth.cluster.archive.writer import ArchivePolicy
from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.waiting import Waiter

POLL_S_MIN, POLL_S_MAX = 0.5, 15.0  # each poll lists the archive
WAIT_MS_MAX: Final = ArchivePolicy().idle_flush_ms_max + RUNNING_LAG_MS


def _is_end_of_history(choice: Choice) -> bool:
    """Return whether the chosen time is one that `--to-time latest` offers."""
    archive = summarize(choice.catalog)
    ends = [*(last for _, last in archive.ranges[-1:]), *(loss.restorable_ms for loss in archive.losses)]
    return choice.plan.time_ms in ends


def request_flush(launcher: Launcher) -> bool:
    """Ask the launcher's cluster to archive its log now. Returns whether a node has received the request."""
    try:
        with launcher.admin() as admin:
            nodes = sorted(ask(launcher.topology, admin, launcher.node_ids()))
            return bool(nodes and admin.archive(nodes, pause_writes=False))
    except AzimuthError:  # for example, this user cannot read the cluster's certificates
        return False


def confirm_idle_shards(
    choice: Choice, flush: Callable[[], bool] | None, report: Report, *, may_wait_long: bool
) -> Choice:
    """Wait until the idle shards of `choice` have archived its time, and return the new plan. If they do not,
    the plan is marked as incomplete. Raises NotRestorable or ArchiveDamaged.

    `flush` is `request_flush` for the archive's cluster, or None if its nodes are unknown. In that case the
    function waits until the shards' next segments are due, if `may_wait_long` is set.
    """
    plan, now_ms = choice.plan, time.time_ns() // 1_000_000
    is_end, wait_ms = _is_end_of_history(choice), 0
    if flush is not None:
        wait_ms = RUNNING_LAG_MS if flush() else 0
    elif may_wait_long and not is_end:
        wait_ms = min(plan.idle_until_ms + RUNNING_LAG_MS - now_ms, WAIT_MS_MAX)
    waiter = Waiter(wait_ms / 1000, poll_s=POLL_S_MIN, clock=time)
    while plan.idle_shards and (left_s := waiter.deadline.remaining_s):
        report(f"waiting up to {left_s:.0f} s for the log of idle shard {', '.join(plan.idle_shards)}", 0, 0)
        waiter.sleep()
        waiter.poll_s = min(2 * waiter.poll_s, POLL_S_MAX)
        choice.catalog.refresh()
        plan = with_relisting(choice.catalog, partial(plan_restore, time_ms=plan.time_ms))
        if flush is not None and plan.idle_shards:
            flush()
    if plan.idle_shards and not is_end:
        reason = (
            f"shard {', '.join(plan.idle_shards)} was idle and has archived nothing after "
            f"{time_text(plan.complete_ms)}, so later writes may be missing"
        )
        plan = plan._replace(incomplete="; ".join(filter(None, [plan.incomplete, reason])))
    return replace(choice, plan=plan)
