"""Decides when a node starts and stops hiding the keys of foreign slots, which are arriving or left over.

Listings, keyspace notifications and scripts have filters (slot_moves/foreign_keys.py). A filter that
changed too early or too late would lose a real event or show a foreign key. So the filters change at the
slot record's position in the log, while nothing writes the affected slots:

1. The engine applies everything before the record, and a replica's feed stops there.
2. The engine's scripts get the new slots, and each subscriber's connection gets a fence. If more slots are
   hidden than before, the commands in flight finish, and a replica redirects the readers that block on them.
3. The feed continues. A primary now copies or deletes keys, or serves the slots that it has received.
"""

from collections import deque
from collections.abc import Callable, Mapping
from functools import partial
from typing import Final

from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.session import Session
from azimuth.cluster.node.clients.lanes import Lanes
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.types import Index, Slot

POLL_US: Final = 2_000
# The reply to a fence can wait behind a slow subscriber's messages. An engine that answers other commands has
# executed the fence long before this many polls.
FENCE_POLLS_MAX: Final = 50


class ForeignSlots(Part):
    """The slots whose keys this node hides from clients. It implements `HiddenSlots`."""

    def __init__(
        self,
        context: NodeContext,
        lanes: Lanes,
        sessions: Mapping[int, Session],
        unblock_readers: Callable[[frozenset[Slot]], bool],
    ) -> None:
        self.in_engine: frozenset[Slot] = frozenset()
        self.in_listings: frozenset[Slot] = frozenset()
        self.owned: frozenset[Slot] = frozenset()  # slots that were received, and are still hidden
        self._context = context
        self._lanes = lanes
        self._sessions = sessions
        self._unblock_readers = unblock_readers
        self._newest: frozenset[Slot] = frozenset()  # according to the last committed record
        self._changes: deque[tuple[Index, frozenset[Slot]]] = deque()
        self._conditions: list[Callable[[], bool]] | None = None  # for the end of step 2; None in step 1
        self._fence_polls = 0
        self._is_polling = False

    @property
    def holds_scripts(self) -> bool:
        """Whether scripts must wait, because the engine has not confirmed the foreign slots."""
        users = self._context.users.engine
        return bool(self.in_listings) and users is not None and not users.knows_foreign_slots

    @property
    def holds_listings(self) -> bool:
        return self._context.is_primary and not self.in_listings.isdisjoint(self._context.moves.table.held)

    def feed_limit(self) -> Index | None:
        """Return the last log index that the engine may apply now, or None if there is no limit."""
        is_limited = self._changes and self._context.replica.serving is Serving.REPLICA
        return self._changes[0][0] if is_limited else None

    @property
    def is_current(self) -> bool:
        """Whether the filters match the last committed slot record."""
        return not self._changes

    def on_record(self, index: Index) -> None:
        """Start to change the filters, if the slot record that was committed at `index` requires that."""
        context, slots = self._context, self._context.moves.table.foreign
        if slots == self._newest or context.users.engine is None:
            return
        if context.replica.serving is not Serving.REPLICA:
            self._changes.clear()
        self._newest = slots
        self._changes.append((index, slots))
        self._set_listings(self.in_listings | slots)  # first, so that C takes no further listing or script
        if context.is_primary:
            self._change_filters()
        self._poll_later()

    def on_start(self) -> None:
        self.on_record(self._context.replica.stream.index)

    def on_serving_changed(self, serving: Serving) -> None:
        if not self._changes:
            return
        self._changes = deque([self._changes[-1]])
        if serving is Serving.PRIMARY:  # also in a planned failover, whose commands stay in flight
            self._change_filters()
        else:
            self._conditions = None
        self._context.host.call_soon(self._resume_feed)
        self._poll_later()

    def _set_listings(self, slots: frozenset[Slot]) -> None:
        self.in_listings, self.owned = slots, (slots - self._newest) & self._context.moves.table.received
        self._context.moves.update_held()
        self._context.moves.host.on_route_changed()

    def _poll_later(self) -> None:
        if self._changes and not self._is_polling:
            self._is_polling = True
            # The installation of a snapshot would cancel a timer of the context, and leave the flag set.
            self._context.host.call_later(POLL_US, self._poll)

    def _poll(self) -> None:
        self._is_polling, replica = False, self._context.replica
        if self._context.installing or replica.serving not in (Serving.PRIMARY, Serving.REPLICA):
            return
        if self._conditions is None:
            if replica.has_applied(self._changes[0][0]):
                self._change_filters()
            else:
                replica.poll_offset()
        elif not self.holds_scripts and all(is_met() for is_met in self._conditions):
            self._fence_polls += 1
            subscriptions = (session.subscriptions for session in self._sessions.values())
            if self._fence_polls > FENCE_POLLS_MAX or not any(one and one.has_fence for one in subscriptions):
                self._finish_change()
        self._poll_later()

    def _change_filters(self) -> None:
        """Pass the next slots to the engine and to the subscribers, and record what must finish before the
        slots' keys are written."""
        before, self.in_engine = self.in_engine, self._changes[0][1]
        self._conditions, self._fence_polls = self._conditions or [], 0
        assert self._context.users.engine is not None, "a node without an engine hides nothing"
        self._context.users.engine.set_foreign_slots(self.in_engine)
        for session in self._sessions.values():
            if session.subscriptions is not None:
                session.subscriptions.send_fence()
        if self.in_engine <= before:
            return
        dedicated = [one.lanes.dedicated for one in self._sessions.values() if one.replies.blocked_in is None]
        lanes = (*self._lanes.all_shared(), *dedicated)
        self._conditions += [_start_drain(lane) for lane in lanes if lane is not None and lane.busy]
        # This precedes the next condition, which waits for readers of all moved slots, also of later records.
        if not self._context.is_primary:
            self._conditions.append(lambda: self._unblock_readers(self.in_listings))
        if (native_path := self._lanes.native_path) is not None:
            self._conditions.append(partial(native_path.core.has_settled, native_path.standing.submitted))

    def _finish_change(self) -> None:
        self._changes.popleft()
        self._conditions = None
        self._set_listings(self.in_engine.union(*(slots for _, slots in self._changes)))
        self._resume_feed()
        self._context.moves.incoming.resume()

    def _resume_feed(self) -> None:
        if not (self._context.is_primary or self._context.installing):
            self._context.replica.on_feed_drained()


def _start_drain(lane: ClientLane) -> Callable[[], bool]:
    """Send a command on `lane`, and return a function that returns whether all earlier ones have ended."""
    replies: list[bytes] = []
    lane.submit(ReplyTo(replies.append), encode_command([b"ROLE"]))
    return lambda: bool(replies) or lane.closed
