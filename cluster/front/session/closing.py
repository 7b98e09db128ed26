"""The one place in which a router or a follower gives up on a client, and closes its connection.

Libraries repeat a whole pipeline after a close, including the writes that have run. So unless a reply is
lost, the connection is closed only when every received command has a reply. A blocked client is the
exception, as in Valkey. A client whose commands run on its own node is disconnected at once.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.errors import ClientRefused
from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.clients.close_reasons import CloseReason, Manner
from azimuth.cluster.front.session.host import SessionHost
from azimuth.cluster.front.session.lane_selector import LaneSelector
from azimuth.cluster.front.session.native_link import NativeLink
from azimuth.cluster.front.session.pipeline import Pipeline, Stall

EVENT: Final = "client_disconnected"
SWEEPS_MAX: Final = 2  # after which further input no longer keeps the connection open
# The forwarder of such a client must not hide the end of the connection.
_NEEDS_FAREWELL: Final = (CloseReason.KILLED, CloseReason.MESSAGES_MISSED)


class Closing:
    """The decision to close one client's connection, and the wait for its last replies."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        pipeline: Pipeline,
        lanes: LaneSelector,
        native: NativeLink,
        *,
        send_farewell: Callable[[], None],
    ) -> None:
        self.reason: CloseReason | None = None  # set once the forwarder has given up on the client
        self.loss_reason = CloseReason.CANNOT_SETTLE  # why the replies of a lost connection are missing
        self._client = client
        self._host = host
        self._pipeline = pipeline
        self._lanes = lanes
        self._native = native
        self._send_farewell = send_farewell
        self._has_lost_write = False
        self._awaits_idle = self._has_turn = False
        self._sweeps = 0

    def on_loss(self, reason: CloseReason, *, has_write: bool) -> None:
        """Record why a lost connection leaves requests unanswered. The reason for a write is kept, because C
        reports the loss only after other shards have answered."""
        if not self._has_lost_write:
            self.loss_reason, self._has_lost_write = reason, has_write

    def give_up(self, reason: CloseReason, *, at_once: bool = False) -> None:
        """Close the connection in the manner of `reason`. `at_once` means that a command in flight will
        never be answered."""
        client, pipeline, manner = self._client, self._pipeline, reason.manner
        if client.closed:
            return
        if reason is not self.reason:
            self.reason = reason
            log = self._host.server_state.client_errors.log
            log.debug(
                EVENT, address=client.address, reason=reason.name.lower(), upstream=bool(client.farewell)
            )
        answers_rest = manner in (Manner.REFUSE_REST, Manner.SERVE_REST)
        is_blocked = manner is not Manner.SERVE_REST and self._is_blocked
        if at_once or is_blocked or manner is Manner.AT_ONCE or (answers_rest and not self._is_forwarded):
            if reason in _NEEDS_FAREWELL:
                self._send_farewell()
            client.disconnect()
        elif not answers_rest:
            pipeline.close_when_drained()
        else:
            if manner is Manner.REFUSE_REST:
                pipeline.refusal = ClientRefused.because(f"{reason.text}; connect again")
            self._awaits_idle = True
            if not self._maybe_close():
                self.on_progress()

    def on_progress(self) -> None:
        """Check soon whether the connection can be closed. The caller must call this after each input and
        each reply. The check is deferred, because the caller may have more input to pass on."""
        if self._awaits_idle and not self._has_turn:
            self._has_turn = True
            self._host.turns.wait(self)

    def take_turn(self) -> None:
        self._has_turn = False
        call_for(self._client, self._continue)

    def sweep(self) -> None:
        """Close the connection of a client that keeps its input incomplete, or does not read its replies.
        The caller must call this once a second."""
        if self._awaits_idle:
            self._sweeps += 1
            self._continue()

    def _continue(self) -> None:
        pipeline = self._pipeline
        if self._client.closed or not self._awaits_idle:
            return
        if pipeline.refusal is not None:
            pipeline.retry()  # a command that waits for a primary
        if not self._maybe_close() and pipeline.stall is Stall.TURN:
            self.on_progress()

    def _maybe_close(self) -> bool:
        """Close the connection if every received command has been answered, and return whether it did."""
        pipeline = self._pipeline
        commands = pipeline.commands
        has_input = bool(commands.buffered) or commands.has_deferred or self._native.has_unread_input
        awaits_input = has_input and self._sweeps < SWEEPS_MAX
        is_busy_in_c = self._native.recall(has_input=awaits_input)
        if is_busy_in_c or awaits_input or pipeline.is_busy:
            return False
        self._awaits_idle = False
        pipeline.close_when_drained()
        return True

    @property
    def _is_blocked(self) -> bool:
        return self._pipeline.replies.blocked_in is not None or self._native.status.blocked

    @property
    def _is_forwarded(self) -> bool:
        """Whether the client is connected to this process itself, and its commands run on other nodes."""
        lanes = self._lanes
        is_elsewhere = lanes.is_at_leader or (self._host.is_forwarding and not lanes.is_at_primary)
        return is_elsewhere and not self._client.farewell
