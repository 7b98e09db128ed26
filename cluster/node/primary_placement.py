"""Hand a healthy primary's shard over to a member that is in a better place. There are three reasons:

* The primary is outside the preferred region (preferred_region.py).
* Its users are stale, so it serves nobody (access/staleness.py), but a member still reaches the first shard.
* Another zone has too few primaries (cluster/az/balance.py), and the shard has been healthy for a while.

Only a primary that replaced a failed or slow one balances the zones. A primary chosen by any other planned
failover stays. Checking ends for the term as soon as there is nothing to gain. So primaries do not
oscillate, and balancing does not undo an operator's draining of a zone. A node that soon has to try again
waits twice as long each time. A primary that is slow itself is left to health/handover.py.
"""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from azimuth.cluster.access.staleness import REQUESTS_PER_LIMIT, Staleness
from azimuth.cluster.az.balance import better_place
from azimuth.cluster.node.backoff import Backoff
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.health.monitor import HealthMonitor
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.preferred_region import BACKOFF_MAX, PreferredRegion, known_primaries
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.types import NodeId, Term


class PrimaryPlacement(Part):
    def __init__(
        self,
        context: NodeContext,
        health: HealthMonitor,
        rng: random.Random,
        transfer: Callable[[NodeId, str], object],
        settings: Callable[[], Values],
        staleness: Staleness,
    ) -> None:
        self._context = context
        self._health = health
        self._backoff = Backoff(context.settings.primaries_return_after_us, BACKOFF_MAX)
        self._rng = rng
        self._transfer = transfer
        self._settled_term: Term | None = None  # the term in which balancing is finished
        self._healthy_since_us = 0
        self._staleness = staleness
        self._stale_since_us = 0  # when this node last was no primary with stale users
        self._preferred_region = PreferredRegion(context, health, transfer, settings)

    def on_slow_tick(self, now_us: int) -> None:
        self._preferred_region.poll(now_us)
        self._hand_over_if_stale(now_us)
        self._balance_zones(now_us)

    def _balance_zones(self, now_us: int) -> None:
        """Transfer leadership if that spreads the cluster's primaries more evenly over the zones."""
        context, after_us = self._context, self._context.settings.primaries_return_after_us
        term = context.served_term()
        if term is None or not after_us or self._preferred_region.is_outside or not self._is_healthy():
            self._healthy_since_us = now_us
            return
        was_chosen = context.raft.campaigned_by_transfer and not self._health.follows_handover(term)
        if was_chosen or term == self._settled_term:
            return
        if now_us - self._healthy_since_us < self._backoff.factor(now_us) * after_us:
            return
        if context.moves.export is not None or context.moves.table.arriving:
            return  # a failover would restart the copy of the moving slots
        primaries = known_primaries(context)
        if primaries.get(context.shard.id) != context.node_id:
            return  # gossip has named a successor before Raft has
        able, preferred = self._preferred_region.successors(), self._preferred_region.name
        to = better_place(context.topology, context.shard.id, primaries, able, preferred)
        if to is None:
            self._settled_term = term
            return
        if not self._health.is_fit_to_lead(to):
            return
        # Randomize so that usually one primary moves at a time, and the others then recount.
        zones = Counter(context.topology.node(node).az for node in primaries.values())
        if self._rng.randrange(zones[context.spec.az]) == 0:
            context.log.info("primary_returns", to=to, az=context.topology.node(to).az)
            self._healthy_since_us = now_us
            self._backoff.on_attempt(now_us)
            with suppress(ValueError):  # retried after the backoff
                self._transfer(to, "zone_balance")

    def _hand_over_if_stale(self, now_us: int) -> None:
        staleness = self._staleness
        if not (staleness.has_stale_users and self._context.served_term()):
            self._stale_since_us = now_us
        elif now_us - self._stale_since_us >= staleness.limit_us // REQUESTS_PER_LIMIT:
            for to in filter(staleness.has_current_users, self._preferred_region.successors()):
                with suppress(ValueError):  # retried on the next call
                    self._transfer(to, "stale_users")
                    return

    def _is_healthy(self) -> bool:
        """Return whether every member of this shard is responsive and online, and no other one is slow."""
        health, shard = self._context.shard_map.health, self._context.shard
        answering = {self._context.node_id, *self._context.raft.answering()}
        return all(
            node.id in answering
            and health.of(node.id, shard.id) is Health.ONLINE
            and not self._health.is_slow(node.id)
            for node in shard.nodes
        )
