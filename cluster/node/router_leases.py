"""Grants the leases with which routers answer without asking a primary, and waits for their end.

With a *read lease*, a router with `--read-from zone-session` reads at a replica. With a *login lease*, which
the first shard's primary grants with each report, a router repeats successful logins. Both last for
`READ_LEASE_US`, and a router that is cut off learns of no change in that time. So two changes wait:

1. A slot move waits for the read leases before its first step, while the slots are still served. The primary
   grants none until the move is over, so each read needs its own confirmation.
2. A change of users is committed at once, because later leases include it. The command that has made the
   change waits until one node of each shard reports that the earlier leases of both kinds have expired.

Only a primary knows whether it has granted a lease. A new leader assumes that its predecessor has, and a
follower assumes that its leader has.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.front.native.path import NativePath
from azimuth.cluster.front.native.zone import READ_LEASE_US
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX

# The wait is a chain of timers. A forward jump of the clock ends only one of them early, so there is a spare.
STEP_US: Final = 25_000
STEPS: Final = READ_LEASE_US * (100 + DRIFT_PERCENT_MAX) // 100 // STEP_US + 1


class RouterLeases(Part):
    """A node's wait for the leases that its shard has granted."""

    def __init__(self, context: NodeContext, find_native_path: Callable[[], NativePath | None]) -> None:
        self._context = context
        self._find_native_path = find_native_path
        self._steps_left = 0
        self._has_granted_login_lease = False  # since the last change of users

    @property
    def is_waiting(self) -> bool:
        """Whether a router may still have a lease from before the last change of users, election or start of
        a slot move."""
        return self._steps_left > 0

    def on_start(self) -> None:
        if self._context.users.access.version:  # from a snapshot, which may have a recent change
            self._restart_wait()

    def on_tick(self, now_us: int) -> None:
        self._update_granting()

    def on_elected(self) -> None:
        """Wait for the leases of earlier leaders. There were none if the log has only the new leader's first
        entry."""
        if self._context.raft.last_index > 1:
            self._restart_wait()

    def on_users_changed(self) -> None:
        """Wait for the leases that do not include the users that this node has just applied."""
        has_granted, self._has_granted_login_lease = self._has_granted_login_lease, False
        if self._take_granted() or has_granted or not self._context.raft.is_leader:
            self._restart_wait()

    def grant_login_lease(self) -> int:
        """Grant a login lease, and return its duration. The caller must have confirmed that this node has the
        current users."""
        self._has_granted_login_lease = True
        return READ_LEASE_US

    def maybe_end_for_move(self) -> bool:
        """Stop granting read leases because of the current slot move, and return whether all have expired."""
        self._update_granting()
        if self._take_granted():
            self._restart_wait()
        return not self.is_waiting

    def _update_granting(self) -> None:
        export = self._context.moves.export
        if (native_path := self._find_native_path()) is not None:
            native_path.core.zone.set_grants_leases(export is None or not export.ends_read_leases)

    def _take_granted(self) -> bool:
        native_path = self._find_native_path()
        return native_path is not None and native_path.core.zone.take_granted_lease()

    def _restart_wait(self) -> None:
        if not self.is_waiting:
            self._context.host.call_later(STEP_US, self._on_step)
        self._steps_left = STEPS + self.is_waiting  # a step that has begun does not count

    def _on_step(self) -> None:
        self._steps_left -= 1
        if self.is_waiting:
            self._context.host.call_later(STEP_US, self._on_step)
