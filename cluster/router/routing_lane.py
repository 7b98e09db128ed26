"""The lane of a router's client in a sharded cluster, which passes each command to its shard's own lane.

1. Requests are sent, and their replies delivered, in the client's order. in_flight.py decides which of them
   may be in flight together.
2. After a node has refused a request because of a failover or a slot move, none is sent until all have been
   answered. redirects.py then decides which are sent again.
3. A transaction under WATCH runs only on the connection that watches its keys. Otherwise it returns null.
4. The parts of a split command are sent only once all their shards have a primary, and none is sent after one
   has failed. So a failure rarely leaves the command half done.
5. An invalidation never overtakes a reply, which the client would then cache for good.
6. A link carries a request only while it agrees with the client's record (front/forwarding/record_copy.py).
7. A command about all keys runs alone, because it may have to be repeated at a shard (keyspace.py).

A shard's lane settles the commands whose connection is lost, except that it leaves reads to this lane. If a
write stays in doubt, this lane is lost too.

While this lane is not busy, the native path may send commands on the same connections, in the same order
(cluster/native/include/sharding.h).
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import count
from operator import attrgetter
from typing import Final

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.errors import ClientRefused, CrossSlot, ReplyError
from azimuth.cluster.forwarder.forwarder import Forwarder, Link
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.close_reasons import LOST_TOO_OFTEN
from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.forwarding.record_copy import Agreement, RecordCopy
from azimuth.cluster.front.lanes.lane import ClientLane, Queued, Receiver, ReplyTo
from azimuth.cluster.front.native.admission import OpenedUpstream
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.session.session import READ_RETRIES_MAX, Session
from azimuth.cluster.front.settlement.refusals import OUTAGE
from azimuth.cluster.router.cross_slot import check_mset_has_one_shard
from azimuth.cluster.router.host import PipelineOrder, RouterHost
from azimuth.cluster.router.in_flight import InFlight
from azimuth.cluster.router.keyspace import SLOTS_MOVING, KeyspaceCommand
from azimuth.cluster.router.poller import POLL_US
from azimuth.cluster.router.redirects import OVERTAKEN, Decision, Outcome, decide, is_redirect
from azimuth.cluster.router.requests import Request, RequestPlanner, Split
from azimuth.cluster.router.routing_table import RoutingTable
from azimuth.cluster.types import ShardId

HOLDS_SHARED_STATE = False

RETRY_FIRST_US: Final = 2_000  # doubled up to POLL_US
PART_BYTES: Final = 1 << 10  # the memory of one part of a split command, besides its keys and values
_REPEATABLE: Final = (RequestKind.READ, RequestKind.REPEATABLE)
_REFUSALS: Final = (Agreement.CHANGE_REFUSED, Agreement.NOT_SERVING, Agreement.REFUSED)
_PING: Final = encode_command([b"PING"])
_UNWATCH: Final = encode_command([b"UNWATCH"])


@dataclass(frozen=True, slots=True)
class RoutingServices:
    """The parts of a router that all routing lanes share."""

    host: RouterHost
    routes: RoutingTable
    connections: Forwarder
    planner: RequestPlanner
    primary_wait_us: int
    on_waiting: Callable[[], None]  # makes the router poll the nodes more often for a moment
    order: PipelineOrder
    explain: Callable[[ReplyError], ReplyError]  # adds the cause of an outage, if it lies at the router
    on_search_reply: Callable[[], None]  # such a reply of one shard shows the data of all


class NoConnection:
    """An engine and a connection that do nothing, for a lane that has no connection of its own."""

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        return self

    def write(self, data: bytes) -> None: ...
    def close(self) -> None: ...


class _Attempt:
    """The receiver of a node's reply to one attempt to run a request."""

    __slots__ = ("_on_reply", "link", "queued", "receiver", "request", "sent_us")

    def __init__(
        self, request: Request, link: Link, sent_us: int, on_reply: Callable[[_Attempt, bytes], None]
    ) -> None:
        self.request = request
        self.link = link
        self.sent_us = sent_us
        self.receiver = request.receiver  # lets the lane charge a large reply to the client
        self.queued = None if request.queued is None else Queued()
        self._on_reply = on_reply

    def deliver(self, data: bytes, count: int) -> None:
        self._on_reply(self, data)


class _Invalidations:
    """The receiver of the push messages on a client's links. It passes them on behind the replies to the
    commands in flight, because one of those replies may already wait in the routing lane."""

    only_blocks = False

    def __init__(self, session: Session, requests: deque[Request], routes: RoutingTable) -> None:
        self.receiver = session
        self._routes = routes
        self._requests = requests

    def deliver(self, data: bytes, count: int) -> None:
        session, requests = self.receiver, self._requests
        # HELLO 2 or CLIENT TRACKING OFF may have overtaken the message. REDIRECT needs a single shard.
        if session.protocol == 3 and (session.tracking.is_on or len(self._routes.shards) == 1):
            # No command follows a setting, and no invalidation may follow the reply to CLIENT TRACKING OFF.
            session.push(data, precedes_newest_reply=bool(requests and requests[-1].setting))
            session.tracking.on_push(data)


class RoutingLane(ClientLane):
    """One client's lanes to the shards, with the interface of a single lane."""

    def __init__(self, session: Session, services: RoutingServices, on_lost: Callable[[], None]) -> None:
        super().__init__(
            engine=NoConnection(),
            protocol=2,
            gate=None,
            on_boundary=lambda offset: None,
            on_lost=on_lost,
            call_soon=services.host.call_soon,
        )
        self._session = self.receiver = session  # `client_of` finds the client through `receiver`
        self._services = services
        self._outage_wait = session.pipeline.outage_wait
        self._links: dict[ShardId, Link] = {}
        self._copies: dict[ShardId, RecordCopy] = {}  # one for each link
        self._requests: deque[Request] = deque()  # all whose replies are not delivered, in the client's order
        self._unsent: deque[Request] = deque()
        self._positions = count()
        self._in_flight = InFlight(services.order, services.routes)
        self._runs_alone = False  # nothing may follow the last request in flight
        # With the shards that have refused or lost them; to be sent again when nothing is in flight
        self._refused: dict[Request, ShardId] = {}
        self._ran_after_refusal: list[Request] = []
        self._watching: Link | None = None  # has the client's watched keys
        self._is_watch_lost = False
        self._waiting_since_us: dict[ShardId, int] = {}  # since when no request has run there
        self._retry_us = RETRY_FIRST_US
        self._has_retry_timer = self._is_backing_off = False
        self._awaited_lane: ClientLane | None = None  # of a link, for `when_sent`

    # -- ClientLane ------------------------------------------------------------------------------------------

    @property
    def busy(self) -> bool:
        return bool(self._requests) or any(link.lane.busy for link in self._links.values())

    @property
    def has_waiting_requests(self) -> bool:
        return bool(self._unsent or self._refused)

    @property
    def has_sent_all(self) -> bool:
        return not self.has_waiting_requests and all(link.lane.has_sent_all for link in self._links.values())

    def _report_sent(self) -> None:
        if self._on_sent and not self.has_waiting_requests and self._awaited_lane is None:
            lanes = (link.lane for link in self._links.values())
            self._awaited_lane = next((lane for lane in lanes if not lane.has_sent_all), None)
            if self._awaited_lane is None:
                super()._report_sent()
            else:
                self._awaited_lane.when_sent(self._on_link_sent)

    def _on_link_sent(self) -> None:
        self._awaited_lane = None
        self._report_sent()

    def submit(self, receiver: Receiver, raw: bytes) -> None:
        self.submit_block(receiver, raw, 0)

    def submit_block(
        self, receiver: Receiver, raw: bytes, skipped: int, queued: Queued | None = None
    ) -> None:
        requests = self._services.planner.plan(self._session, receiver, raw, skipped, queued)
        self._session.replies.command_bytes += PART_BYTES * (len(requests) - 1)  # limits what follows
        self._add(*requests)

    def submit_and_discard(self, raw: bytes) -> None:
        """Queue an UNWATCH. The only other such command ends a CLIENT CACHING, which no link keeps."""
        if raw == _UNWATCH:
            self._add(Request(None, raw, name="unwatch"))

    def submit_local(self, receiver: Receiver, data: bytes) -> None:
        self._add(Request(receiver, b"", reply=data))

    def follow_record(self) -> bool:
        agreements = {shard: copy.bring_into_agreement() for shard, copy in self._copies.items()}
        for shard, agreement in agreements.items():
            if agreement in _REFUSALS and shard in self._links and not self._requests:
                self._close_link(self._links[shard])
        return all(agreement is Agreement.AGREES for agreement in agreements.values())

    def close(self) -> None:
        super().close()
        for link in self._links.values():
            link.lane.close()
        self._copies.clear()
        for requests in (self._links, self._requests, self._unsent, self._in_flight, self._refused):
            requests.clear()
        self._ran_after_refusal.clear()

    # -- Guest -----------------------------------------------------------------------------------------------

    def retry(self) -> None:
        """Send the requests that can be sent now, and deliver the replies that are next in order."""
        self._send_unsent()
        self._report_sent()
        while self._requests and (request := self._requests[0]).reply is not None:
            if request.union and not request.union.maybe_add(request.reply, self._retry_for_client):
                return
            self._requests.popleft()
            if request.receiver is not None:
                request.receiver.deliver(request.reply, 1)
            if request.setting and not any(one.setting for one in self._requests):
                self.follow_record()  # only some links have the setting, which may also have failed
            if self._requests and self._requests[0].keyspace is not None:
                self._send_unsent()
                self._report_sent()
        if not self._requests:
            self._waiting_since_us.clear()
            self._retry_us = RETRY_FIRST_US

    def _retry_for_client(self) -> None:
        call_for(self._session, self.retry)

    @property
    def has_ended(self) -> bool:
        return self._session.has_ended

    def connect_to_all_shards(self) -> None:
        """Open the missing connections, for a client that expects invalidations of all keys."""
        for shard in self._services.routes.shards:
            with suppress(ClientRefused):  # the client is then disconnected
                self._link_to(shard)

    # -- sending ---------------------------------------------------------------------------------------------

    def _add(self, *requests: Request) -> None:
        now_us = self._services.host.now_us()
        for request in requests:
            request.position, request.received_us = next(self._positions), now_us
            self._requests.append(request)
            if request.reply is None:
                self._unsent.append(request)
        self._send_unsent()
        if self._requests[0].reply is not None:  # the session does not expect a reply during this call
            self._call_soon(self._retry_for_client)

    def _send_unsent(self) -> None:
        while self._unsent and not (self._refused or self._runs_alone or self._is_backing_off):
            request = self._unsent[0]
            if request.keyspace is not None:
                if request is self._requests[0] and self._maybe_advance(request, request.keyspace):
                    continue
                return
            try:
                if (refusal := self._session.refusal) is not None:
                    self._answer(request, refusal.resp())
                elif not self._maybe_send(request):
                    return
            except (ClientRefused, CrossSlot) as error:  # the other requests are not affected
                self._answer(request, error.resp())
            self._unsent.popleft()

    def _maybe_advance(self, request: Request, command: KeyspaceCommand) -> bool:
        """Queue the next attempt of the oldest request, which is about all keys, or replace that request with
        its result. Returns False if it must wait."""
        services, session = self._services, self._session
        if (shard := command.next_shard()) is None:
            del self._unsent[0], self._requests[0]
            self._requests.extendleft(reversed(services.planner.plan_result(session, request)))
        elif parts := services.planner.plan_attempt(session, request, shard):
            for part in parts:
                part.position = next(self._positions)
            self._requests.extendleft(reversed(parts))
            self._unsent.extendleft(reversed(parts))
        elif self._has_timed_out(request, shard):
            session.pipeline.on_wait_timeout(shard)
            error = SLOTS_MOVING if shard in services.routes.primaries else services.explain(OUTAGE)
            command.fail(shard, error.resp())
        else:
            session.on_outage()
            services.on_waiting()
            self._schedule_retry()
            return False
        return True

    def _maybe_send(self, request: Request) -> bool:
        """Send `request`, or answer it if it cannot run. Returns False if it must wait."""
        if request.name == "unwatch":
            return self._maybe_unwatch(request)
        if request.split is not None and request.split.error:
            request.reply = request.split.error
            return True
        if len(request.mset_slots) > 1:  # a slot may have moved since the request was received
            check_mset_has_one_shard(request.mset_slots, self._services.routes)
        shard = request.shard or self._services.routes.owner(request.slot)
        if not self._in_flight.admits(request, shard):
            return False
        if request.split is not None and (missing := self._shard_without_link(request.split)) is not None:
            return self._maybe_fail(request, missing)
        link = self._links.get(shard) if request.is_watched else self._link_to(shard)
        if request.is_watched and (self._is_watch_lost or link is None or link is not self._watching):
            if self._in_flight:  # UNWATCH may close their link
                return False
            self._unwatch()
            request.reply = self._null
            return True
        if link is None or not self._is_usable(link):
            return self._maybe_fail(request, shard)
        attempt = _Attempt(request, link, self._services.host.now_us(), self._on_reply)
        receiver = Forwarded(attempt, request.kind, blocks=request.blocks, is_watched=request.is_watched)
        link.lane.submit_block(receiver, request.raw, request.skipped, attempt.queued)
        self._in_flight.add(request, shard)
        self._runs_alone = request.name == "watch" or request.is_watched
        return True

    def _shard_without_link(self, split: Split) -> ShardId | None:
        """Open the links that a split command needs before it begins. Returns a shard whose link cannot be
        used yet, or None."""
        shards = [shard for shard in split.unchecked_shards if shard in self._services.routes.shards]
        missing = [
            shard for shard in shards if (link := self._link_to(shard)) is None or not self._is_usable(link)
        ]
        if missing:
            return missing[0]
        split.unchecked_shards = []
        return None

    def _maybe_unwatch(self, request: Request) -> bool:
        if self._in_flight:
            return False
        self._unwatch()
        request.reply = OK
        return True

    def _send_and_discard(self, link: Link, raw: bytes) -> None:
        if link.lane.connection.is_outdated:
            self._close_link(link)
        else:
            link.lane.submit_and_discard(raw)

    def _maybe_fail(self, request: Request, shard: ShardId) -> bool:
        """Fail `request` if the primary of `shard` refuses the client's record, or if the request has waited
        too long for a usable link, and return True. Otherwise arrange a retry."""
        copy = self._copies.get(shard)
        if copy is not None and not self._in_flight and copy.bring_into_agreement() in _REFUSALS:
            is_final = copy.bring_into_agreement() is Agreement.REFUSED
            self._close_link(self._links[shard])
            if is_final:
                self._answer(request, copy.error.resp())
                return True
        has_timed_out = self._has_timed_out(request, shard)
        if shard not in self._links:
            self._session.on_outage()
        if self._in_flight:  # each reply causes a retry
            return False
        if not has_timed_out:
            self._schedule_retry()
            return False
        self._time_out(request, shard)
        return True

    def _has_timed_out(self, request: Request, shard: ShardId) -> bool:
        """Begin the wait for `shard` unless it has begun, and return whether it is over for `request`."""
        now_us = self._services.host.now_us()
        since_us = max(self._waiting_since_us.setdefault(shard, now_us), request.received_us)
        wait_us = self._services.primary_wait_us
        return now_us - since_us >= wait_us or not self._outage_wait.time_left_us(shard, wait_us)

    def _time_out(self, request: Request, shard: ShardId) -> None:
        self._session.pipeline.on_wait_timeout(shard)
        self._answer(request, self._services.explain(OUTAGE).resp())

    def _schedule_retry(self) -> None:
        if not self._has_retry_timer:
            self._has_retry_timer = True
            self._services.host.call_later(self._retry_us, partial(call_for, self._session, self._on_timer))
            self._retry_us = min(2 * self._retry_us, POLL_US)

    def _on_timer(self) -> None:
        self._has_retry_timer = self._is_backing_off = False
        self.retry()

    def _answer(self, request: Request, reply: bytes) -> None:
        request.reply = reply
        if request.split is None:
            return
        if reply[:1] == b"-":
            request.split.error = request.split.error or reply
        elif len(reply) < GROWTH_BYTES_MIN:  # the link has charged a larger reply
            self._session.memory.add_arriving_reply(len(reply))

    # -- replies ---------------------------------------------------------------------------------------------

    def _on_reply(self, attempt: _Attempt, reply: bytes) -> None:
        if self.closed:
            return
        request, refusal = attempt.request, b"" if attempt.queued is None else attempt.queued.refusal
        self._in_flight.remove_oldest(attempt.link.shard)
        self._runs_alone &= bool(self._in_flight)
        is_returned, error = reply == attempt.link.lane.front.returned_reply, refusal or reply
        if is_returned or (reply[:1] == b"-" and any(is_redirect(error, one) for one in request.slots)):
            self._on_refused(attempt, error)
        else:
            self._on_executed(request, attempt.link, reply, refusal)
        self._resend_refused()
        self.retry()

    def _on_executed(self, request: Request, link: Link, reply: bytes, refusal: bytes) -> None:
        if request.name.startswith("ft."):
            self._services.on_search_reply()
        self._answer(request, reply)
        if request.queued is not None:
            request.queued.refusal = refusal
        self._waiting_since_us.pop(link.shard, None)
        self._outage_wait.on_executed(link.shard)
        self._retry_us = RETRY_FIRST_US
        if self._refused:
            self._ran_after_refusal.append(request)
        if request.setting and reply == OK:
            self._copies[link.shard].on_setting_executed(request.setting)
        if request.name == "client|caching" or (request.skipped and request.name.startswith("client|")):
            # The session repeats CLIENT CACHING before the next command, which may go to another shard.
            link.lane.submit_and_discard(_PING)
        if request.name == "watch" and reply == OK:  # the session handles an error
            self._is_watch_lost |= self._watching not in (None, link)
            if self._watching is not None and self._watching is not link:
                self._send_and_discard(self._watching, _UNWATCH)
            self._watching = link
        elif request.is_watched:
            self._watching = None

    def _on_refused(self, attempt: _Attempt, error: bytes) -> None:
        request, shard = attempt.request, attempt.link.shard
        self._session.on_outage()
        self._refused[request] = shard
        if error == OUTAGE.resp() and not request.blocks:  # the node's own wait counts too
            self._waiting_since_us.setdefault(shard, attempt.sent_us)
        elif (
            request.blocks
            and not error.startswith(b"-CLUSTERDOWN")
            and self._services.host.now_us() - attempt.sent_us > POLL_US
        ):
            self._waiting_since_us.clear()  # the node had accepted the command, so this is a new wait

    def _resend_refused(self) -> None:
        """Queue the refused requests again if nothing is in flight. They get new connections, because a node
        remembers a refused WATCH."""
        if self._in_flight or not self._refused:
            return
        refused, self._refused, self._runs_alone = self._refused, {}, False
        sent = sorted([*refused, *self._ran_after_refusal], key=attrgetter("position"))
        self._ran_after_refusal.clear()
        for shard in sorted(set(refused.values())):
            if shard in self._links:
                self._close_link(self._links[shard])
        outcomes = [Outcome(one.slots, one.kind not in _REPEATABLE, one in refused) for one in sent]
        for request, decision in reversed(list(zip(sent, decide(outcomes), strict=True))):
            if decision is Decision.FAIL:
                self._answer(request, OVERTAKEN)
            elif request in refused and self._has_timed_out(request, refused[request]):
                self._time_out(request, refused[request])
            elif decision is Decision.RUN_AGAIN:
                self._session.memory.on_replies_delivered(len(request.reply or b""))  # it is discarded
                request.reply = None
                self._unsent.appendleft(request)
                self._is_backing_off = True
        if self._is_backing_off:
            self._services.on_waiting()
            self._schedule_retry()

    # -- WATCH -----------------------------------------------------------------------------------------------

    @property
    def _null(self) -> bytes:
        return b"_\r\n" if self._session.protocol == 3 else b"*-1\r\n"

    def take_over_watch(self, upstream_id: int) -> None:
        """Record that C has sent the client's WATCH on the upstream with this id."""
        upstreams = {link: link.lane.connection.upstream for link in self._links.values()}
        self._watching = next(
            (link for link, one in upstreams.items() if one is not None and one.number == upstream_id), None
        )
        self._is_watch_lost = self._watching is None

    def _unwatch(self) -> None:
        if self._watching is not None:
            self._send_and_discard(self._watching, _UNWATCH)
        self._watching, self._is_watch_lost = None, False

    # -- connections -----------------------------------------------------------------------------------------

    def _link_to(self, shard: ShardId) -> Link | None:
        """Return the client's link to `shard`, and open it if necessary. Returns None if the shard has no
        primary."""
        link, connections, session = self._links.get(shard), self._services.connections, self._session
        if link is None and connections.reachable_primary(shard) is not None:
            on_lost = partial(call_for, session, self._on_link_lost, shard)
            self._add_link(link := connections.open_link(session, shard, self, on_lost))
        return link

    def take_over(self, opened: OpenedUpstream) -> None:
        """Use an upstream that C has opened before the client had a session."""
        connections, session = self._services.connections, self._session
        on_lost = partial(call_for, session, self._on_link_lost, connections.shard_of(opened))
        self._add_link(connections.take_over_link(session, opened, self, on_lost))

    def adopt(self, link: Link, opened_with: ClientRecord) -> Callable[[], None]:
        """Use a link that was opened with an earlier record. Returns the callback for the link's loss."""
        self._add_link(link, opened_with)
        return partial(self._on_link_lost, link.shard)

    def _add_link(self, link: Link, opened_with: ClientRecord | None = None) -> None:
        session, self._links[link.shard] = self._session, link
        link.lane.push_to(_Invalidations(session, self._requests, self._services.routes))
        self._copies[link.shard] = RecordCopy(
            session, link.lane, self.retry, session.lanes.on_tracking_set, opened_with
        )

    def _is_usable(self, link: Link) -> bool:
        agreement = self._copies[link.shard].bring_into_agreement()
        return link.lane.connection.is_usable and agreement is Agreement.AGREES

    def _on_link_lost(self, shard: ShardId) -> None:
        if (link := self._links.get(shard)) is None:
            return
        lost = self._in_flight.remove_all(shard)
        if any(one.kind not in _REPEATABLE for one in lost):
            self._on_lost()
            return
        if lost and lost[0].losses >= READ_RETRIES_MAX:
            for request in lost:
                self._answer(request, LOST_TOO_OFTEN.resp())
            self._runs_alone &= bool(self._in_flight)
        elif lost:
            lost[0].losses += 1
            self._refused |= dict.fromkeys(lost, shard)
        self._close_link(link)
        self._resend_refused()
        self.retry()

    def _close_link(self, link: Link) -> None:
        """Close a link without requests in flight. The node then forgets the watched and tracked keys."""
        link.lane.close()
        if self._links.get(link.shard) is link:
            del self._links[link.shard], self._copies[link.shard]
        if link is self._watching:
            self._watching, self._is_watch_lost = None, True
        tracking = self._session.tracking
        tracking.on_lane_closed()
        if tracking.is_on and any(one.reply or one.split for one in self._requests):
            again = ReplyTo(lambda _: tracking.invalidate_all(), self._session)  # for the replies that wait
            self._requests.append(Request(again, b"", reply=b""))
