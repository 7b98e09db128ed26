"""A lane that forwards one client's commands to a primary, and settles them if its connection is lost.

After a loss, the lane takes no new connection. It answers its requests through a `Resumption`, and then
reports the loss to its session, which handles any request that is left.
"""

from collections.abc import Callable
from typing import NamedTuple, Protocol

from azimuth.cluster.errors import ClientRefused, Loading, ReplyError
from azimuth.cluster.forwarder.connection import Connection, Sender
from azimuth.cluster.forwarder.handshake import LeaderFront
from azimuth.cluster.forwarder.states import Event
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.forwarding.forwarded import Forwarded, Request, RequestKind, may_run_module_command
from azimuth.cluster.front.lanes.lane import Blocking, PushingLane, Queued, Receiver
from azimuth.cluster.front.settlement.protocol import Bound

HOLDS_SHARED_STATE = True


class Loss(NamedTuple):
    """The requests of a lost connection, and the way to answer them."""

    lane: ForwardingLane
    requests: list[Request]
    answer: Callable[[list[bytes]], None]  # takes the replies to the oldest unanswered request
    on_done: Callable[[bool], None]  # is told whether all requests were answered


class LaneClient(Blocking, Sender, Protocol):
    """The client whose requests a lane carries. It also receives the push messages."""

    @property
    def refusal(self) -> ClientRefused | None:
        """The error for all requests that are not sent yet, if the client must go."""
        ...

    def on_loss(self, reason: CloseReason, *, has_write: bool = False) -> None:
        """Record why a lost connection leaves requests unanswered."""
        ...

    def on_outage(self) -> None:
        """Record that the client's requests have to wait, because their connection is lost."""
        ...

    def on_commands_requeued(self) -> None:
        """Record that the client's next commands are not new, although the native path passes them on now."""
        ...


class ScriptObserver(Protocol):
    """The part of a router that keeps its clients' scripts (router/known_scripts.py)."""

    def before_submit(self, lane: ForwardingLane, receiver: Receiver, raw: bytes, count: int) -> Receiver: ...


class Settlement(Protocol):
    def cancel(self) -> None: ...
    def finish(self, reason: CloseReason) -> None: ...


class LaneSettler(Protocol):
    """The services of a `Settler` for its lanes."""

    def new_key(self) -> bytes: ...
    def known_commit_index(self) -> int: ...
    def settle(self, loss: Loss) -> Settlement: ...


class ForwardingLane(PushingLane):
    """A client's lane to the primary that `front` leads to.

    * `on_lost` is called when the connection is lost and nothing more can be settled.
    * With `returns_blocking`, a blocking command that must run again is answered with `front.returned_reply`,
      so that the session dispatches it again.
    * `scripts` sees each client's request before it is queued.
    * `outage_error` is the class of the error for a request that finds no primary.
    * `answers_indoubt` returns whether a write in doubt gets INDOUBT instead of a closed connection.
    * `resends` is how often the requests have been sent again before they came to this lane.
    * `on_read` is called for each read that is queued.
    * `maybe_delay` returns whether output must wait after a pause, and then calls its argument later.
    * `bound` is given, with the `key`, if C has opened the connection with the client's `protocol`.
    """

    def __init__(
        self,
        front: LeaderFront,
        settler: LaneSettler,
        *,
        protocol: int,
        on_lost: Callable[[], None],
        client: LaneClient,
        call_soon: Callable[[Callable[[], None]], None],
        turns: Turns | None = None,
        returns_blocking: bool = False,
        scripts: ScriptObserver | None = None,
        outage_error: type[ReplyError] = Loading,
        answers_indoubt: Callable[[], bool] = lambda: False,
        key: bytes | None = None,
        resends: int = 0,
        on_read: Callable[[], None] = lambda: None,
        maybe_delay: Callable[[Callable[[], None]], bool] = lambda retry: False,
        bound: Bound | None = None,
    ) -> None:
        self.front = front
        self.protocol = protocol
        self.returns_blocking = returns_blocking
        self.resends = resends
        self.client = client
        self.scripts = scripts
        self.outage_error = outage_error
        self.answers_indoubt = answers_indoubt
        self.is_client_patient = False  # it had long been waiting for its reply when the outage began
        self.connection = Connection(
            front,
            key or settler.new_key(),
            client,
            known_commit_index=settler.known_commit_index,
            on_sendable=self._wake,
            on_returned=self._on_returned,
        )
        self._settler = settler
        self._on_read = on_read
        self._maybe_delay = maybe_delay
        self._notify_owner = on_lost
        self._settlement: Settlement | None = None  # the one that is running
        super().__init__(
            engine=self.connection,
            protocol=2,
            gate=None,
            on_boundary=lambda offset: None,
            on_lost=self._on_connection_lost,
            call_soon=call_soon,
            turns=turns,
            sequencer=self.connection,
        )
        self.push_to(client)
        if bound is not None:
            self.connection.on_accepted(bound)
        elif protocol == 3:
            self.set_protocol(protocol)

    @property
    def other_node(self) -> Connection:
        return self.connection

    @property
    def has_sent_all(self) -> bool:
        return self.closed or not self.connection.has_unsent

    @property
    def has_client_ended(self) -> bool:
        """Whether the client has closed its connection, and so may have sent its requests elsewhere."""
        upstream = self.connection.upstream
        return self.front.guest.has_ended or (upstream is not None and upstream.has_client_ended)

    @property
    def has_only_reads(self) -> bool:
        """Whether the client could send all unanswered requests again by itself, without a settlement."""
        upstream, requests = self.connection.upstream, self.connection.unanswered
        are_reads = all(one.kind is RequestKind.READ and not one.blocks for one in requests)
        return are_reads and not (upstream is not None and upstream.needs_settlement)

    # -- requests and replies ------------------------------------------------------------------------------

    def submit(self, receiver: Receiver, raw: bytes) -> None:
        self._add(_request_for(receiver, raw, 1))
        super().submit(receiver, raw)

    def submit_block(
        self, receiver: Receiver, raw: bytes, skipped: int, queued: Queued | None = None
    ) -> None:
        if self.scripts is not None and isinstance(receiver, Forwarded):
            receiver.receiver = self.scripts.before_submit(self, receiver.receiver, raw, skipped + 1)
        self._add(_request_for(receiver, raw, skipped + 1))
        super().submit_block(receiver, raw, skipped, queued)

    def _add(self, request: Request) -> None:
        if request.kind is RequestKind.READ:
            self._on_read()
        self.connection.add(request)

    def submit_and_discard(self, raw: bytes) -> None:
        """Queue a command that changes only the connection's state, and discard its reply."""
        self.connection.add(Request(raw, 1, RequestKind.REPEATABLE))
        super().submit_and_discard(raw)

    def set_protocol(self, protocol: int) -> None:
        self.protocol = protocol
        super().set_protocol(protocol)

    def flush(self) -> None:
        """Send the queued requests, unless the process has just been paused. Their client may have gone
        during the pause. C delays the output of an upstream itself."""
        connection = self.connection
        if connection.upstream is None and connection.has_unsent and self._maybe_delay(self.flush):
            self.client.on_outage()
        else:
            super().flush()

    def on_data(self, data: bytes) -> None:
        if not (self.connection.has_ended and data):
            super().on_data(data)

    # -- the loss of the connection ------------------------------------------------------------------------

    def leave(self) -> None:
        """Give up the connection, because its node hangs or no longer leads, and settle the requests."""
        if not self.connection.has_ended:
            self._on_connection_lost()

    def stop_waiting(self) -> None:
        """Give up the connection, and answer its requests with errors because there is no primary."""
        if self._settlement is None:
            self.leave()  # the caller must call again, once the settlement has begun
        else:
            self._settlement.finish(CloseReason.NO_PRIMARY)

    def close(self) -> None:
        self.connection.on_event(Event.CLOSED)
        settlement, self._settlement = self._settlement, None
        if settlement is not None:
            settlement.cancel()
        super().close()

    def _on_returned(self) -> None:
        self._deliver_ungated()  # or the session would count the earlier replies as lost
        if not self.closed:
            self._on_connection_lost()

    def _on_connection_lost(self) -> None:
        connection, upstream = self.connection, self.connection.upstream
        self.client.on_outage()
        if self.closed or not connection.can_settle_some or self._roles_pending:
            self._report_loss(CloseReason.CANNOT_SETTLE)
        elif connection.has_ended:
            if upstream is not None and upstream.is_closed and not self.busy:  # C has dropped its requests
                self._report_loss(None)
        else:
            connection.on_event(Event.SETTLEMENT_BEGUN)
            if upstream is not None and (requests := upstream.suspend()):
                self._settle(requests, lambda replies: upstream.supply_replies(b"".join(replies)))
            else:
                self._lane.close()
                self._settle_own()

    def _settle_own(self) -> None:
        """Settle the requests that the session has submitted. It can retry single reads itself, except
        scripts and those of a module."""
        requests = self.connection.unanswered
        are_reads = all(
            one.kind is RequestKind.READ and not (one.blocks or may_run_module_command(one.raw))
            for one in requests
        )
        if not requests or (are_reads and len(requests) == len(self._pending) and not self.resends):
            self._report_loss(None)
        else:
            self._settle(requests, self._answer)

    def _answer(self, replies: list[bytes]) -> None:
        self.connection.complete_oldest()
        for reply in replies:
            self._take_reply(reply)
        self._deliver_ungated()

    def _settle(self, requests: list[Request], answer: Callable[[list[bytes]], None]) -> None:
        self._settlement = self._settler.settle(Loss(self, requests, answer, self._on_settled))

    def _on_settled(self, is_complete: bool) -> None:
        self._settlement = None
        if is_complete:
            self._settle_own()  # a client with a WATCH keeps using its lane
        else:
            self._report_loss(None)  # the settlement has recorded its reason

    def _report_loss(self, reason: CloseReason | None) -> None:
        if reason is not None:
            self.client.on_loss(reason)
        self.connection.on_event(Event.LOSS_REPORTED)
        self._notify_owner()


def _request_for(receiver: Receiver, raw: bytes, replies: int) -> Request:
    if isinstance(receiver, Forwarded):
        return Request(raw, replies, receiver.kind, receiver.blocks, is_watched=receiver.is_watched)
    return Request(raw, replies, RequestKind.UNSETTLED)
