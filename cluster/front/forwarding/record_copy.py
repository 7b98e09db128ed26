"""Keeps a forwarder's connection to a primary in agreement with its client's record (client_record.py).

The connection carries a client's command, in Python or in C, only after the primary has confirmed each
difference. If the primary refuses one, the connection's state is unknown, so its owner must close it.
"""

from collections.abc import Callable, Sequence
from enum import Enum, auto
from functools import partial

from azimuth.cluster.errors import Busy, ClientRefused, Err, ReplyError
from azimuth.cluster.front.clients.client_record import ClientRecord
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.forwarding.forwarded import Forwarded, RequestKind
from azimuth.cluster.front.lanes.lane import ClientLane, ReplyTo

HOLDS_SHARED_STATE = False

_NOT_SERVING = (b"-CLUSTERDOWN ", b"-LOADING ", b"-TRYAGAIN ")


class Agreement(Enum):
    """The result of comparing a connection with its client's record."""

    AGREES = auto()
    PENDING = auto()  # the primary has not confirmed every difference yet
    CHANGE_REFUSED = auto()  # a new connection, which begins with the current record, may be accepted
    NOT_SERVING = auto()  # the node cannot confirm anything now, so the command must wait for a primary
    REFUSED = auto()  # a new connection would be refused too, so the command fails with `RecordCopy.error`


class RecordCopy:
    """The record that one connection has at its primary."""

    def __init__(
        self,
        client: Client,
        lane: ClientLane,
        on_answered: Callable[[], None],
        on_tracking_set: Callable[[], None],
        opened_with: ClientRecord | None = None,
    ) -> None:
        """Complete the state of a `lane` that has just been opened. Its handshake has the client's login,
        names, protocol and database, or else those of `opened_with`.

        `on_answered` is called when `Agreement.PENDING` has ended. `on_tracking_set` is called before that if
        the connection has lacked the client's CLIENT TRACKING, so that it may have missed invalidations.
        """
        self._client = client
        self._lane = lane
        self._on_answered = on_answered
        self._on_tracking_set = on_tracking_set
        # The connection's record once all sent commands have succeeded
        self._record = opened_with or client.record.without_engine_settings()
        self._unanswered = 0
        self._has_lacked_tracking = False
        self._failure: Agreement | None = None
        self._refusal = b""
        self._send_differences(Agreement.REFUSED if opened_with is None else Agreement.CHANGE_REFUSED)

    def bring_into_agreement(self) -> Agreement:
        """Send the commands for each difference from the client's record, unless they have been sent, and
        return whether the connection may be used."""
        if self._record is not self._client.record and self._failure is None:
            self._send_differences(Agreement.CHANGE_REFUSED)
        return self._failure or (Agreement.PENDING if self._unanswered else Agreement.AGREES)

    def on_setting_executed(self, args: Sequence[bytes]) -> None:
        """Record that the client's own command, such as SELECT, has succeeded on this connection."""
        self._record = self._record.after_setting(args)

    @property
    def error(self) -> ReplyError:
        """The error for a command that is not sent because of `Agreement.REFUSED`."""
        text = self._refusal[1:-2].decode(errors="replace")
        for kind in (Busy, ClientRefused):  # these concern any command, and not the setting
            if text.startswith(f"{kind.code} "):
                return kind(text.partition(" ")[2])
        return Err(
            "Not executed, because the primary refuses this connection's CLIENT TRACKING or NO-TOUCH; send "
            f"RESET or connect again: {text}"
        )

    def _send_differences(self, if_refused: Agreement) -> None:
        had, wanted = self._record, self._client.record
        self._record = wanted
        if wanted.protocol != had.protocol:
            self._lane.set_protocol(wanted.protocol)  # a node never refuses this
        self._has_lacked_tracking |= bool(wanted.tracking) and wanted.tracking != had.tracking
        for raw in had.commands_to_reach(wanted):
            self._unanswered += 1
            receiver = ReplyTo(partial(self._on_reply, if_refused), self._client)
            self._lane.submit(Forwarded(receiver, RequestKind.REPEATABLE), raw)

    def _on_reply(self, if_refused: Agreement, reply: bytes) -> None:
        self._unanswered -= 1
        if reply[:1] == b"-" and self._failure is None:
            self._refusal = reply
            self._failure = Agreement.NOT_SERVING if reply.startswith(_NOT_SERVING) else if_refused
        if self._unanswered or self._lane.closed:
            return
        if self._has_lacked_tracking:
            self._has_lacked_tracking = False
            self._on_tracking_set()
        self._on_answered()
