"""Settles the requests of one lost connection, on a temporary connection to the current primary.

1. The primary reports each numbered request's reply, or that it is absent or in doubt.
2. The oldest requests get their recorded replies, up to the first that has none.
3. The others are sent again, but only if none of them may have had an effect. Otherwise they stay in doubt.
4. If the primary refuses the client, or the client must go, they get errors instead: REFUSED, or INDOUBT for
   one that may have had an effect. So the replies to the client's other commands are not lost.
5. A write that stays in doubt gets INDOUBT, because a library would repeat the whole pipeline after a close.
   A router with `--in-doubt close` disconnects the client instead, unless that client uses another shard.
6. A module's command that was in flight when the engine crashed gets REFUSED instead of being sent again,
   because it may crash the next engine too. So does a script, which may have called such a command. The
   primary's report says whether an engine with modules has crashed.

The temporary connection is a `ForwardingLane` too, so its own loss is settled in the same way.
"""

from collections.abc import Callable
from functools import partial
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import ClientRefused, InDoubt, ReplyError
from azimuth.cluster.forwarder.forwarding_lane import ForwardingLane, Loss
from azimuth.cluster.forwarder.handshake import Guest, Refusal
from azimuth.cluster.front.clients.close_reasons import CloseReason
from azimuth.cluster.front.commands.routes import NO_LAYOUT, ROUTES, decode_report
from azimuth.cluster.front.forwarding.forwarded import Forwarded, Request, RequestKind, may_run_module_command
from azimuth.cluster.front.lanes.lane import Queued, ReplyTo
from azimuth.cluster.front.protocol.resp import OK, encode_command
from azimuth.cluster.front.settlement.protocol import NoReply, Outcome, Query, parse_outcomes
from azimuth.cluster.shard.ledger import REPLY_LOST
from azimuth.cluster.types import NodeId

HOLDS_SHARED_STATE = True

RESENDS_MAX: Final = 2  # a request may be what ends each primary's engine
_IN_DOUBT: Final = (
    "The connection to the primary was lost, and {}, so this command may or may not have been executed"
)
_NOT_ACCEPTED: Final = InDoubt(_IN_DOUBT.format("the client is no longer accepted there"))
_MAY_HAVE_CRASHED: Final = ClientRefused.because(
    "the engine crashed while this command was in flight, and the command may have caused that in a module"
)
# It begins like a node's error (front/session/pipeline_writes.py), but a router must not take it for one.
_NO_PRIMARY: Final = "The shard has no serving primary, so the command was not executed"


class Primary(NamedTuple):
    """The node that a forwarder believes to be the primary."""

    node: NodeId
    term: int


class ResumptionHost(Protocol):
    """The services of a `Settler` for its resumptions."""

    def may_resend(self) -> bool: ...
    def open_lane(self, node: NodeId, resumption: Resumption) -> ForwardingLane: ...
    def on_answered(self, resumption: Resumption) -> None: ...
    def on_failed(self, resumption: Resumption) -> None: ...
    def on_ended(self, resumption: Resumption) -> None: ...


def _is_suspect(request: Request) -> bool:
    """Return whether a request has been sent, and may run a command of a module."""
    return request.since is not None and may_run_module_command(request.raw)


class _Resent(Queued):
    """The receiver of all replies to one request that was sent again."""

    __slots__ = ("_expected", "_on_replies", "_replies", "receiver")

    def __init__(self, guest: Guest, expected: int, on_replies: Callable[[list[bytes]], None]) -> None:
        super().__init__()
        self.receiver = guest  # whose memory large replies count as
        self._expected = expected
        self._on_replies = on_replies
        self._replies: list[bytes] = []

    def deliver(self, data: bytes, count: int) -> None:
        self._replies.append(data)
        if len(self._replies) == self._expected:
            self._on_replies(self._replies)


class Resumption:
    """The settlement of one `Loss`. It is also the guest of its temporary connection."""

    only_blocks = False

    def __init__(self, loss: Loss, host: ResumptionHost, now_us: int) -> None:
        self.loss = loss
        self.began_us = now_us
        self.primary: Primary | None = None  # the one that the temporary connection leads to
        self.lane: ForwardingLane | None = None
        self.is_delayed = False  # it is connected, and waits until the host may resend
        self.is_resending = False
        self.has_finished = False
        self.has_reported_doubt = False  # a request has been answered with INDOUBT
        self._guest = loss.lane.front.guest
        self._host = host
        self._answered = 0  # how many of the requests
        self._is_queried = False  # `_outcomes` is known
        self._outcomes: dict[int, Outcome] = {}  # by number
        self._has_engine_crashed: bool | None = None  # None until a suspect request needs the answer
        self._refused_with: ClientRefused | None = None  # the primary's, until it accepts a connection
        self._resend_failure = CloseReason.REPEATED_FAILURE  # why the temporary connection was not settled

    @property
    def _unanswered(self) -> list[Request]:
        return self.loss.requests[self._answered :]

    def begin(self) -> bool:
        """Settle what needs no primary. Returns whether `connect` is needed."""
        if not any(one.number and one.since is not None for one in self.loss.requests):
            self._is_queried = True
            self._answer_without_primary()
        return not self.has_finished

    def connect(self, primary: Primary) -> None:
        self.primary = primary
        self.lane = self._host.open_lane(primary.node, self)

    def cancel(self) -> None:
        """End without any further callback."""
        self.has_finished = True
        self._disconnect()
        self._host.on_ended(self)

    def finish(self, reason: CloseReason) -> None:
        """End the settlement. The unanswered requests get errors if the client is refused, or must stay
        connected. Otherwise they stay in doubt for `reason`."""
        if (refusal := self.refusal or self._refused_with) is not None:
            self._fail_unanswered(refusal, _NOT_ACCEPTED)
        elif reason is not CloseReason.ABANDONED and self._must_keep_client:
            self.loss.lane.client.on_commands_requeued()  # the rest of its pipeline has waited too
            not_executed: ReplyError = ClientRefused.because(reason.text)
            if reason is CloseReason.NO_PRIMARY:
                not_executed = self.loss.lane.outage_error(_NO_PRIMARY)
            self._fail_unanswered(not_executed, InDoubt(_IN_DOUBT.format(reason.text)))
        if not self.has_finished:
            self.cancel()
            has_write = any(request.kind.is_write for request in self._unanswered)
            self.loss.lane.client.on_loss(reason, has_write=has_write)
            self.loss.on_done(False)

    @property
    def _must_keep_client(self) -> bool:
        """Whether the client gets errors instead of a closed connection: if no request is in doubt, or if it
        gets INDOUBT. A blocked client is left to its session, which does not count its shards."""
        unanswered = self._unanswered
        if any(one.blocks for one in unanswered):
            return False
        return not any(map(self._is_in_doubt, unanswered)) or self.loss.lane.answers_indoubt()

    def _is_in_doubt(self, request: Request) -> bool:
        """Return whether an unanswered request may have had an effect, and has no recorded reply."""
        if isinstance(self._outcomes.get(request.number), bytes):
            return False
        has_effects = request.kind.is_write or request.kind is RequestKind.UNSETTLED
        return (self.is_resending and has_effects) or self._may_have_effects(request)

    def _fail_unanswered(self, not_executed: ReplyError, in_doubt: InDoubt) -> None:
        """Answer all requests that are left without sending them again."""
        for request in self._unanswered:
            if isinstance(recorded := self._outcomes.get(request.number), bytes):
                self._answer_with(request, recorded)
            elif self._is_in_doubt(request):
                self.has_reported_doubt = True
                self._answer_with(request, in_doubt.resp())
            else:
                self._answer_with(request, self._reply_without_running(request) or not_executed.resp())

    def on_lane_lost(self) -> None:
        """Try again on another connection, unless requests were sent on this one."""
        if self.is_resending:
            self.finish(self._resend_failure)
        elif not self.has_finished:
            self._disconnect()
            self._host.on_failed(self)

    def _disconnect(self) -> None:
        lane, self.lane, self.primary, self.is_delayed = self.lane, None, None, False
        if lane is not None:
            lane.close()

    # -- as the guest of the temporary connection ----------------------------------------------------------

    @property
    def has_ended(self) -> bool:
        return self.loss.lane.has_client_ended

    is_abandoned = has_ended  # all its requests have had to wait

    @property
    def refusal(self) -> ClientRefused | None:
        return self.loss.lane.client.refusal

    def on_loss(self, reason: CloseReason, *, has_write: bool = False) -> None:
        if self.is_resending:
            self._resend_failure = reason

    def on_outage(self) -> None:
        self.loss.lane.client.on_outage()

    def on_commands_requeued(self) -> None:
        self.loss.lane.client.on_commands_requeued()

    def with_time_left(self, raw: bytes) -> bytes:
        return self.loss.lane.client.with_time_left(raw)

    def retry(self) -> None:
        """Continue, because the primary has accepted the connection, or a delay may be over."""
        if self.lane is None:
            return
        self._refused_with = None
        if self._is_queried:
            self._resend()
            return
        lost = self.loss.lane.connection
        assert lost.bound is not None, "requests are numbered only on a bound connection"
        sent = [(one.since, one.number) for one in self.loss.requests if one.number and one.since is not None]
        since = max(lost.bound.commit_index, min(sent)[0])
        query = Query(lost.key, lost.bound.term, since, [number for _, number in sent])
        receiver = ReplyTo(lambda reply: self._on_outcomes(query, reply))
        self.lane.submit(Forwarded(receiver, RequestKind.UNSETTLED), query.encode())

    def on_refused(self, refusal: Refusal) -> None:
        """Answer the requests with errors, unless a full primary may soon have room for the query."""
        self._refused_with = refusal.error
        if self._is_queried or not refusal.is_full:
            self.finish(CloseReason.LOGIN_REFUSED)

    def give_up(self, reason: CloseReason) -> None:
        self.loss.lane.client.give_up(reason)

    def deliver(self, data: bytes, count: int) -> None:
        """Drop a push message. The client's tracking ends with the lost connection anyway."""

    # -- deciding ------------------------------------------------------------------------------------------

    def _on_outcomes(self, query: Query, reply: bytes) -> None:
        outcomes = parse_outcomes(reply)
        if outcomes is None:
            self.on_lane_lost()
            return
        self._is_queried, self._outcomes = True, dict(zip(query.numbers, outcomes, strict=True))
        for request in reversed(self.loss.requests):  # a read can run again unless a later write has run
            if self._may_have_effects(request):
                break
            if self._outcomes.get(request.number) == REPLY_LOST:
                self._outcomes[request.number] = NoReply.ABSENT
        self._answer_without_primary()
        if not self.has_finished:
            self._resend()

    def _answer_without_primary(self) -> None:
        """Give the recorded replies. Finish if nothing may or must be sent again."""
        for request in self._unanswered:
            outcome = self._outcomes.get(request.number)
            if not isinstance(outcome, bytes) or self.has_finished:
                break
            self._answer_with(request, outcome)
        rest, lost = self._unanswered, self.loss.lane
        in_doubt = list(filter(self._may_have_effects, rest))
        if self.has_finished or in_doubt or self.refusal is not None:
            has_records = lost.connection.bound is not None and all(one.number for one in in_doubt)
            self.finish(CloseReason.OUTCOME_UNKNOWN if has_records else CloseReason.CANNOT_SETTLE)
        elif len(rest) == 1 and rest[0].blocks and lost.returns_blocking:
            self._answer_with(rest[0], lost.front.returned_reply)
        else:
            for request in rest:
                if (reply := self._reply_without_running(request)) is None or self.has_finished:
                    break
                self._answer_with(request, reply)

    def _may_have_effects(self, request: Request) -> bool:
        if request.since is None:
            return False
        if request.kind.is_write:
            return self._outcomes.get(request.number) is not NoReply.ABSENT
        return request.kind is RequestKind.UNSETTLED

    def _reply_without_running(self, request: Request) -> bytes | None:
        """Return the reply to a request that may have crashed the engine, or that needed the lost WATCH.
        Returns None for any other request."""
        if self._has_engine_crashed and _is_suspect(request):
            return _MAY_HAVE_CRASHED.resp()
        if request.kind is RequestKind.WATCHED_EXEC or request.is_watched:
            return b"_\r\n" if self.loss.lane.protocol == 3 else b"*-1\r\n"
        return OK if request.kind is RequestKind.WATCH else None

    def _resend(self) -> None:
        lane = self.lane
        assert lane is not None, "the primary has answered on it"
        if self.has_ended or self.refusal is not None or self.loss.lane.resends >= RESENDS_MAX:
            self.finish(CloseReason.ABANDONED if self.has_ended else CloseReason.REPEATED_FAILURE)
            return
        if self._has_engine_crashed is None and any(map(_is_suspect, self._unanswered)):
            receiver = Forwarded(ReplyTo(self._on_report), RequestKind.UNSETTLED)
            lane.submit(receiver, encode_command([ROUTES, NO_LAYOUT]))
            return
        self.is_delayed = not self._host.may_resend()
        if self.is_delayed:
            return
        self.is_resending = True
        self._host.on_answered(self)
        for request in self._unanswered:
            if (reply := self._reply_without_running(request)) is not None:
                lane.submit_local(ReplyTo(partial(self._answer_with, request)), reply)
            else:
                resent = _Resent(self._guest, request.replies, self._answer)
                receiver = Forwarded(resent, request.kind, blocks=request.blocks)
                lane.submit_block(receiver, request.raw, request.replies - 1, resent)

    def _on_report(self, reply: bytes) -> None:
        if reply[:1] != b"$":
            self.on_lane_lost()
            return
        bound, report = self.loss.lane.connection.bound, decode_report(reply.partition(b"\r\n")[2][:-2])
        self._has_engine_crashed = bound is not None and report.crash_term >= bound.term
        self._resend()

    def _answer_with(self, request: Request, last_reply: bytes) -> None:
        """Answer a request of whose replies only the last reaches the client."""
        self._answer([*[OK] * (request.replies - 1), last_reply])

    def _answer(self, replies: list[bytes]) -> None:
        if not self.has_finished:
            self._answered += 1
            self.loss.answer(replies)
            if self._answered == len(self.loss.requests) and not self.has_finished:
                self.cancel()
                self.loss.on_done(True)
