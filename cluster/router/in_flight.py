"""One client's requests in flight at the shards, and the rule for when the next request may join them.

A connection runs its requests in order, so only requests in flight at other shards can make one wait:

* In `PipelineOrder.TOTAL`, a request waits for all of them, except the other parts of its own command.
* In `PipelineOrder.SLOT`, it does not wait. But the total order applies before and after a request that
  concerns more than its slot, between a script and a call by its digest, and after slots have moved, because
  an earlier request for the same slot may then be at another shard.
"""

from collections import deque

from azimuth.cluster.front.session.read_window import INFLIGHT_MAX
from azimuth.cluster.router.host import PipelineOrder
from azimuth.cluster.router.requests import Request
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False


class InFlight:
    """The requests that have been sent and not answered, by shard. It is false if there are none."""

    def __init__(self, order: PipelineOrder, routes: RoutingTable) -> None:
        self._order = order
        self._routes = routes
        self._by_shard: dict[ShardId, deque[Request]] = {}  # no queue is empty
        # These describe all requests that were sent since nothing was in flight.
        self._layout = 0  # `layouts_seen` at the first of them
        self._needs_total_order = self._has_script_text = False

    def __bool__(self) -> bool:
        return bool(self._by_shard)

    def admits(self, request: Request, shard: ShardId) -> bool:
        """Return whether `request`, which follows all those in flight, may be sent to `shard` now."""
        if len(self._by_shard.get(shard, ())) >= INFLIGHT_MAX:  # AZIMUTH.SETTLE has a limit too
            return False
        return self._is_independent(request) or all(
            other == shard or (request.split is not None and requests[0].split is request.split)
            for other, requests in self._by_shard.items()
        )

    def _is_independent(self, request: Request) -> bool:
        """Return whether `request` may run before those in flight at other shards."""
        return (
            self._order is PipelineOrder.SLOT
            and not (request.needs_total_order or self._needs_total_order)
            and not (self._has_script_text and request.digests)
            and self._layout == self._routes.layouts_seen
        )

    def add(self, request: Request, shard: ShardId) -> None:
        if not self._by_shard:
            self._layout = self._routes.layouts_seen
            self._needs_total_order = self._has_script_text = False
        self._needs_total_order |= request.needs_total_order
        self._has_script_text |= bool(request.scripts) and request.has_script_text
        self._by_shard.setdefault(shard, deque()).append(request)

    def remove_oldest(self, shard: ShardId) -> None:
        requests = self._by_shard[shard]
        requests.popleft()
        if not requests:
            del self._by_shard[shard]

    def remove_all(self, shard: ShardId) -> list[Request]:
        """Remove and return the requests at `shard`, oldest first."""
        return list(self._by_shard.pop(shard, ()))

    def clear(self) -> None:
        self._by_shard.clear()
