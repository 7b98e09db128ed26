"""Planned failovers: the choice of the next primary, and the cases in which a leader must hand over."""

from collections.abc import Callable
from contextlib import suppress
from typing import Final

from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.maintenance_claims import drained_zones
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import NodeId

TRANSFER_RETRY_US: Final = 500_000
SUCCESSOR_WAIT_TIMEOUTS: Final = (
    20  # election timeouts after which a leader that is to leave reverts that change
)
UNWRITTEN_BYTES_MAX: Final = 64 << 20  # a primary whose disk stays this far behind transfers leadership
UNWRITTEN_US_MAX: Final = 2_000_000


class Transfers:
    def __init__(
        self,
        context: NodeContext,
        health: HealthMonitor,
        settings: Callable[[], Values],
        is_replacing_copy: Callable[[], bool],
    ) -> None:
        self._is_replacing_copy = is_replacing_copy
        self._context = context
        self._health = health
        self._settings = settings
        self._next_transfer_us = 0
        self._revert_at_us: int | None = None
        self._unwritten_since_us = 0

    def start(self, to: NodeId | None, reason: str = "") -> NodeId:
        """Start a planned failover to the member `to`, and return the target. If `to` is None, the most
        caught-up healthy member with an engine is chosen. `reason` is logged for `azimuth events`. Raises
        ValueError if the failover cannot start."""
        if self._is_replacing_copy() and reason not in ("shutdown", "slow_disk"):
            raise ValueError("the primary is loading a new copy of its source: try later")
        to = self._choose_successor(to)
        self._context.replica.drain_and_transfer(to, reason)
        return to

    def start_on_request(self, to: NodeId | None) -> NodeId:
        """Start a planned failover for an operator, like `start`. Also raises ClockDisagrees, a ValueError,
        if the target's clock disagrees."""
        to = self._choose_successor(to)
        self._health.clocks.check_successor(to)
        return self.start(to, "requested")

    def _choose_successor(self, wanted: NodeId | None) -> NodeId:
        """Return `wanted`, or the best next primary if it is None. Raises ValueError if that member could not
        serve."""
        raft = self._context.raft
        candidates = [
            node.id
            for node in self._context.shard.nodes
            if node.id != self._context.node_id and not (node.journal_only or node.joining)
        ]
        if wanted is not None:
            if wanted not in candidates:
                raise ValueError(
                    f"{wanted} is not another member of shard {self._context.shard.id} with an engine"
                )
            return wanted
        able = raft.successors() if raft.is_leader else candidates
        drained = drained_zones(self._settings())
        in_drained_zone = {node.id for node in self._context.shard.nodes if node.az in drained}
        best = min(
            (node for node in able if node in candidates),
            key=lambda node: (
                node in raft.recovering_peers(),  # it may not campaign
                self._context.shard_map.health.is_loading(node),
                self._health.clocks.disagrees(node),
                node in in_drained_zone,
                self._health.is_slow(node),
            ),
            default=None,
        )
        if best is None:
            raise ValueError("the shard has no other responsive member with an engine")
        return best

    def start_if_removed(self, now_us: int) -> None:
        """Transfer leadership if this leader is being removed from the shard, because another member must
        finish the change. If none takes over in time, revert the change: the only engine that would stay may
        be lost, and no node can be replaced until the change has ended."""
        raft = self._context.raft
        if not raft.must_hand_over:
            self._revert_at_us = None
        elif now_us >= self._next_transfer_us and raft.transferring_to is None:
            self._next_transfer_us = now_us + TRANSFER_RETRY_US
            wait_us = SUCCESSOR_WAIT_TIMEOUTS * raft.config.election_timeout_max_ms * 1000
            self._revert_at_us = self._revert_at_us or now_us + wait_us
            with suppress(ValueError):  # no suitable member is responding, or the change is not committed
                if now_us >= self._revert_at_us:
                    raft.revert_membership()
                elif self._context.is_primary:
                    self.start(None, "removal")
                else:
                    raft.transfer(None, now_us, self._context.replica.leader_transfer.journals)

    def start_if_disk_is_slow(self, now_us: int) -> None:
        """Transfer leadership if this leader's disk has been too slow for too long.

        The followers can commit entries without the leader's disk. The entries that the leader has not
        written yet would therefore pile up in its memory without limit.
        """
        raft = self._context.raft
        if raft.memory_bytes <= self._context.settings.raft.cache_bytes_max + UNWRITTEN_BYTES_MAX:
            self._unwritten_since_us = now_us
        elif (
            now_us - self._unwritten_since_us > UNWRITTEN_US_MAX and self._context.replica.draining_to is None
        ):
            self._unwritten_since_us = now_us
            self._context.log.warning("disk_too_slow", unwritten_bytes=raft.memory_bytes)
            with suppress(ValueError):  # no other member can take over
                self.start(None, "slow_disk")
