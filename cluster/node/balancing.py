"""A zone that comes back gets its share of the primaries back.

Only a loss starts this: a primary that was elected because the one before it had gone looks, once its shard
has been whole for a while, whether another zone has too few (cluster/az/balance.py). A node that was made
primary on purpose stays. It looks until it has moved or there is nothing to gain, and then not again. So
nothing goes to and fro, and nothing comes between an operator and a zone that is to be empty.
"""

import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress

from azimuth.cluster.az.balance import better_place
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.shard.routing.health import Health
from azimuth.cluster.types import NodeId, Term


class Balancing:
    def __init__(
        self, context: NodeContext, rng: random.Random, transfer: Callable[[NodeId], object]
    ) -> None:
        self._context = context
        self._rng = rng
        self._transfer = transfer
        self._settled_term: Term | None = None  # in which there is no more to do
        self._whole_since_us = 0

    def look(self, now_us: int) -> None:
        """Twice a second."""
        context, after_us = self._context, self._context.settings.primaries_return_after_us
        term = context.served_term()
        if term is None or not after_us or not self._is_whole():
            self._whole_since_us = now_us
            return
        if context.raft.campaigned_by_transfer or term == self._settled_term:
            return
        if now_us - self._whole_since_us < after_us:
            return
        led = {shard.id: context.primary_of(shard.id) for shard in context.topology.shards}
        primaries = {shard: node for shard, node in led.items() if node is not None}
        to = better_place(context.topology, context.shard.id, primaries, context.raft.successors())
        if to is None:
            self._settled_term = term
            return
        # One at a time, as a rule: the others hear of it, and count again.
        zones = Counter(context.topology.node(node).az for node in primaries.values())
        if self._rng.randrange(zones[context.spec.az]) == 0:
            context.log.info("primary_returns", to=to, az=context.topology.node(to).az)
            with suppress(ValueError):  # not now
                self._transfer(to)

    def _is_whole(self) -> bool:
        """Does every member of our shard answer, with an engine that has everything?"""
        health, shard = self._context.shard_map.health, self._context.shard
        answering = {self._context.node_id, *self._context.raft.answering()}
        return all(
            node.id in answering and health.of(node.id, shard.id) is Health.ONLINE for node in shard.nodes
        )
