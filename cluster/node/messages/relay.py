"""Sends a shard's committed PUBLISH messages to the primaries of the other shards, once each and in order.

A message's number is its offset in this shard's effect stream, so it is the same at every primary.

1. A message is sent again until the other shard has confirmed its commit. That shard records the numbers in
   its log, and so ignores the duplicates (relay_positions.py).
2. A primary tells its shard's members the offset up to which all messages are confirmed. Every member keeps
   the entries with later messages, and sends them again if it becomes the primary.
3. If a shard confirms nothing for too long, its messages are given up. Their loss is reported to that shard
   before it gets a further message, and it disconnects its subscribers. Until it confirms the report, later
   messages are given up at once, and a second report covers those.
4. A new primary also reports a loss if it no longer has the entries after that offset, for example because
   all members have restarted. If only a snapshot may have had such a message, the loss is `suspected`.
5. A publisher's reply waits until its messages are confirmed or given up (publishers.py). They are given up
   sooner during a planned failover, in which all clients wait for that reply.

A script can commit messages faster than they can be sent. Sent all at once, they would delay the heartbeats
and overflow the queue of a peer connection, so each turn of the event loop sends only some.
"""

from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from azimuth.cluster.front.session.outage_wait import REPLY_WAIT_US
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.publications import LoggedMessage, has_own_publication, messages_in
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.gossip import Publication
from azimuth.cluster.shard.stream import decode_header
from azimuth.cluster.types import NodeId, Offset, ShardId, Term
from azimuth.cluster.version import VERSION

TIMEOUT_US: Final = 2_000_000  # for a confirmation, plus some elections
RESEND_US: Final = 200_000  # plus some round trips; also how long a new primary waits for the members' offset
SENDS_PER_TURN_MAX: Final = 256
BACKLOG_MAX: Final = 8192  # unsent messages for one shard, from which publishers are slowed down
KEPT_BYTES_MAX: Final = 16 << 20  # of the entries that a member keeps
UNCONFIRMED_BYTES_MAX: Final = 64 << 20  # for one shard
MESSAGE_OVERHEAD_BYTES: Final = 300


class _Entry(NamedTuple):
    payload: bytes
    end: Offset
    committed_us: int


class _Message(NamedTuple):
    logged: LoggedMessage
    previous: int  # the number of the message before it
    committed_us: int

    @property
    def size(self) -> int:
        return len(self.logged.channel) + len(self.logged.text) + MESSAGE_OVERHEAD_BYTES


@dataclass(slots=True)
class _Route:
    """The messages and the report that another shard has not confirmed yet."""

    unconfirmed: dict[int, _Message] = field(default_factory=dict)  # by number, oldest first
    unsent: deque[_Message] = field(default_factory=deque)
    size: int = 0  # of `unconfirmed`
    sent_max: int = 0  # the highest number that was sent
    target: tuple[NodeId | None, Term] | None = None  # the leader that has got them
    progress_us: int = 0  # when the oldest message became the oldest
    resent_us: int = 0
    report: int = 0  # the number of the report of a loss, or 0
    is_loss_certain: bool = False
    is_down: bool = False  # the report is of a timeout, so later messages are given up at once
    has_unreported_loss: bool = False  # of such a message


class Relay(Part):
    """The sending side of the relay on one node. confirmations.py passes it the side messages."""

    def __init__(self, context: NodeContext, send: Callable[[NodeId, bytes], None]) -> None:
        self._context = context
        self._send = send
        self._kept: deque[_Entry] = deque()  # the entries with messages after `_checked`
        self._kept_bytes = 0
        self._checked = self._announced = Offset(0)  # all messages up to here are confirmed or reported
        self._published_end = Offset(0)  # of the last entry with a message
        self._forgotten_end = Offset(0)  # of the last such entry that is not kept
        self._snapshot_end = Offset(0)
        self._replayed_index = 0  # an earlier process has seen the entries up to here
        self._report_number = context.host.now_us()  # the last one used, above those of an earlier process
        # As the primary:
        self._is_primary = self._is_scheduled = False
        self._unrouted: deque[_Entry] = deque()
        self._routes: defaultdict[ShardId, _Route] = defaultdict(_Route)
        self._last_number = 0
        self._inherited_end = Offset(0)  # an earlier primary may have sent the messages up to here
        self._asks_until_us: int | None = None  # set while it waits for the members' offset
        self._waiting: deque[tuple[Offset, Callable[[], None]]] = deque()  # the replies of publishers

    @property
    def timeout_us(self) -> int:
        """The time without a confirmation after which a shard's messages are given up.

        Publishers wait that long, and a library that times out runs their script or transaction again. So the
        time exceeds a client's usual wait only if the other shard could otherwise not elect a primary.
        """
        election_us = 1000 * self._context.settings.raft.election_timeout_max_ms
        return min(TIMEOUT_US + 4 * election_us, max(REPLY_WAIT_US, TIMEOUT_US // 2 + 2 * election_us))

    @property
    def has_waiting(self) -> bool:
        """Whether the reply of a publisher is waiting."""
        return bool(self._waiting)

    @property
    def is_full(self) -> bool:
        """Whether publishers must be slowed down. Python then handles PUBLISH and scripts, so that they
        share the event loop with the relay."""
        if self._unrouted and self._published_end - self._unrouted[0].end > KEPT_BYTES_MAX // 16:
            return True
        return any(len(one.unsent) > BACKLOG_MAX and self._may_send(one) for one in self._routes.values())

    # -- every member ----------------------------------------------------------------------------------------

    def on_start(self) -> None:
        self._snapshot_end = self._forgotten_end = self._published_end = self._context.replica.stream.offset
        self._replayed_index = self._context.raft.last_index
        self._kept.clear()
        self._kept_bytes = 0
        self._stop_sending()

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Keep the entries that have messages for other shards. A primary also sends those messages."""
        if len(self._context.topology.shards) == 1:
            return
        for entry in entries:
            if entry.kind is EntryKind.EFFECTS and has_own_publication(entry.payload):
                self._published_end = end = decode_header(entry.payload)[2]
                if entry.index <= self._replayed_index:
                    self._forgotten_end = end
                    continue
                self._kept.append(_Entry(entry.payload, end, self._context.host.now_us()))
                self._kept_bytes += len(entry.payload)
                if self._is_primary:
                    self._unrouted.append(self._kept[-1])
                    self._schedule()
                self._release_entries()

    def _release_entries(self) -> None:
        while self._kept and (self._kept[0].end <= self._checked or self._kept_bytes > KEPT_BYTES_MAX):
            entry = self._kept.popleft()
            self._kept_bytes -= len(entry.payload)
            self._forgotten_end = entry.end

    def on_slow_tick(self, now_us: int) -> None:
        """Send the members the offset if it covers new messages, and ask for theirs if it stays behind."""
        if self._is_primary and self._asks_until_us is None:
            self._advance_checked()
        is_recent = bool(self._kept) and now_us - self._kept[0].committed_us < TIMEOUT_US
        if self._announced < min(self._checked, self._published_end):
            self._announced = self._checked
            self._send_to_members(b"checked %d" % self._checked)
        elif self._checked < self._published_end and not (self._is_primary or is_recent):
            self._send_to_members(b"ask")

    def on_checked(self, offset: Offset) -> None:
        self._checked, self._announced = max(self._checked, offset), max(self._announced, offset)
        self._release_entries()

    def on_ask(self, member: NodeId) -> None:
        if self._checked:
            self._send(member, b"checked %d" % self._checked)

    def _send_to_members(self, body: bytes) -> None:
        for member in self._context.shard.nodes:
            if member.id != self._context.node_id and len(self._context.topology.shards) > 1:
                self._send(member.id, body)

    # -- the primary -----------------------------------------------------------------------------------------

    def on_serving_changed(self, serving: Serving) -> None:
        context = self._context
        if serving is not Serving.PRIMARY:
            self._stop_sending()
        elif not self._is_primary:
            self._is_primary, self._inherited_end = True, self._published_end
            if not all(map(self._is_ordered, self._other_shards())):
                self._forgotten_end = self._published_end
            self._unrouted.extend(entry for entry in self._kept if entry.end > self._forgotten_end)
            if self._forgotten_end > self._checked:
                self._asks_until_us = context.host.now_us() + self._resend_us
                self._send_to_members(b"ask")
            self._schedule()

    def _stop_sending(self) -> None:
        self._is_primary, self._asks_until_us = False, None
        self._unrouted.clear()
        self._routes.clear()
        self._waiting.clear()

    def on_topology(self) -> None:
        for shard in self._routes.keys() - set(self._other_shards()):
            del self._routes[shard]
            self._schedule()

    def after_relay(self, offset: Offset, callback: Callable[[], None]) -> None:
        """Call `callback` when the messages before the committed `offset` are confirmed or given up, and the
        earlier callbacks were called. It is not called if this node stops being the primary first."""
        if self._waiting or not self._is_relayed(offset):
            self._waiting.append((offset, callback))
        else:
            callback()

    def _is_relayed(self, offset: Offset) -> bool:
        if self._unrouted and decode_header(self._unrouted[0].payload)[0] < offset:
            return False
        return all(next(iter(one.unconfirmed), offset + 1) > offset for one in self._routes.values())

    def _other_shards(self) -> list[ShardId]:
        return [shard.id for shard in self._context.topology.shards if shard.id != self._context.shard.id]

    @property
    def _resend_us(self) -> int:
        return RESEND_US + 4 * self._context.settings.raft.round_trip_us

    def _advance_checked(self) -> None:
        if not (self._unrouted or any(route.report for route in self._routes.values())):
            oldest = [next(iter(one.unconfirmed)) - 1 for one in self._routes.values() if one.unconfirmed]
            self._checked = max(self._checked, Offset(min([self._context.replica.stream.offset, *oldest])))
            self._release_entries()

    def on_tick(self, now_us: int) -> None:
        """Give up, report or send again what the other shards have not confirmed in time."""
        if self._asks_until_us is not None and now_us >= self._asks_until_us:
            self._asks_until_us = None
            for shard in self._other_shards() if self._forgotten_end > self._checked else ():
                self._report_loss(self._routes[shard], is_certain=self._forgotten_end > self._snapshot_end)
            self._schedule()
        is_draining = self._waiting and self._context.replica.draining_to is not None
        timeout_us = min(self.timeout_us, 3 * self._resend_us) if is_draining else self.timeout_us
        for shard, route in list(self._routes.items()):
            is_overdue = now_us - route.progress_us >= timeout_us or route.size > UNCONFIRMED_BYTES_MAX
            if route.unconfirmed and is_overdue:
                self._report_loss(route, is_certain=True)
                route.is_down = True
            if not (route.unconfirmed or route.report):
                del self._routes[shard]
            elif route.target != self._target(shard) or (
                now_us - max(route.progress_us, route.resent_us) >= self._resend_us
            ):
                self._resend(shard, route)

    def _report_loss(self, route: _Route, *, is_certain: bool) -> None:
        self._report_number += 1
        route.report, route.is_loss_certain = self._report_number, route.is_loss_certain or is_certain
        route.unconfirmed, route.unsent, route.size, route.target = {}, deque(), 0, None
        route.is_down = route.has_unreported_loss = False
        self._schedule()

    def _target(self, shard: ShardId) -> tuple[NodeId | None, Term]:
        return self._context.primary_of(shard), self._context.shard_map.term(shard)

    def _resend(self, shard: ShardId, route: _Route) -> None:
        context = self._context
        route.target, route.resent_us = self._target(shard), context.host.now_us()
        is_ordered = self._is_ordered(shard)
        if not route.report:
            if is_ordered:
                route.unsent = deque(route.unconfirmed.values())
            self._schedule()
        elif not (is_ordered or shard == self._first_shard):
            route.report, route.is_down, route.has_unreported_loss = 0, False, False
        else:
            body = b"%b %d" % (b"lost" if route.is_loss_certain else b"suspected", route.report)
            for node in context.topology.shard(shard).nodes:  # replicas see only a certain loss in their log
                if node.id == route.target[0] or not route.is_loss_certain:
                    self._send(node.id, body)

    def _is_ordered(self, shard: ShardId) -> bool:
        """Return whether all members of this shard and of `shard` use positions (previous_release.py)."""
        context = self._context
        members = *context.shard.nodes, *context.topology.shard(shard).nodes
        return all(context.peer_versions.get(node.id, VERSION) >= VERSION for node in members)

    @property
    def _first_shard(self) -> ShardId:
        """The first shard that owns slots, at which routers subscribe."""
        shards = sorted(shard.id for shard in self._context.topology.shards)
        return next(filter(self._context.shard_map.slots_of, shards), shards[0])

    def on_confirmed(self, shard: ShardId, numbers: Sequence[int]) -> None:
        """Release the messages or the report with `numbers`, which `shard` has committed."""
        if (route := self._routes.get(shard)) is None:
            return
        oldest = next(iter(route.unconfirmed), None)
        for number in numbers:
            if number == route.report and route.has_unreported_loss:
                self._report_loss(route, is_certain=True)
            elif number == route.report:
                route.report, route.is_loss_certain, route.is_down, oldest = 0, False, False, None
            elif (message := route.unconfirmed.pop(number, None)) is not None:
                route.size -= message.size
        if oldest not in route.unconfirmed:
            route.progress_us = self._context.host.now_us()
            self._schedule()

    def _schedule(self) -> None:
        if not self._is_scheduled:
            self._is_scheduled = True
            self._context.host.call_soon(self._send_some)

    @staticmethod
    def _may_send(route: _Route) -> bool:
        return not route.report and route.target is not None and route.target[0] is not None

    def _send_some(self) -> None:
        self._is_scheduled = False
        if self._asks_until_us is None:
            self._send_unsent()
        while self._waiting and self._is_relayed(self._waiting[0][0]):
            self._waiting.popleft()[1]()

    def _send_unsent(self) -> None:
        shards = self._other_shards()
        count_max, count = 1 + SENDS_PER_TURN_MAX // max(len(shards), 1), 0
        while self._unrouted and count < count_max:
            count += 1 + self._route_entry(self._unrouted.popleft(), shards)
        for shard, route in self._routes.items():
            if route.unsent and self._may_send(route):
                self._send_on(shard, route, count_max)
        if self._unrouted or any(route.unsent and self._may_send(route) for route in self._routes.values()):
            self._schedule()

    def _route_entry(self, entry: _Entry, shards: Sequence[ShardId]) -> int:
        """Queue the messages of `entry` for all `shards`, and return their number."""
        messages = []
        for logged in messages_in(entry.payload):
            if not (logged.is_sharded or logged.is_copy) and logged.end > self._checked:
                messages.append(_Message(logged, self._last_number, entry.committed_us))
                self._last_number = logged.end
        numbered: dict[int, _Message] = {one.logged.end: one for one in messages}
        size = sum(one.size for one in messages)
        for shard in shards:
            route = self._routes[shard]
            if route.is_down:
                route.has_unreported_loss |= bool(messages)
                continue
            if not (route.unconfirmed or route.report):
                route.target, route.progress_us = self._target(shard), self._context.host.now_us()
            elif not route.unconfirmed:
                route.progress_us = self._context.host.now_us()
            route.unconfirmed.update(numbered)
            route.unsent.extend(messages)
            route.size += size
        return len(messages)

    def _send_on(self, shard: ShardId, route: _Route, count_max: int) -> None:
        context, is_ordered = self._context, self._is_ordered(shard)
        assert route.target is not None and route.target[0] is not None, "`_may_send` was checked"
        for _ in range(min(count_max, len(route.unsent))):
            logged, previous, committed_us = route.unsent.popleft()
            if logged.end not in route.unconfirmed:
                continue
            is_resent = logged.end <= max(route.sent_max, self._inherited_end)
            route.sent_max = max(route.sent_max, logged.end)
            publication = Publication(
                logged.channel,
                logged.text,
                logged.end,
                route.target[1],
                is_ordered=is_ordered,
                previous=previous if previous in route.unconfirmed else 0,
                age_us=max(1, context.host.now_us() - committed_us) if is_resent else 0,
            )
            context.host.send(route.target[0], publication)
            if not (is_ordered or shard == self._first_shard):
                self.on_confirmed(shard, [logged.end])
