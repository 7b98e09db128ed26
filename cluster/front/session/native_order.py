"""Decides when the commands that a session has borrowed no longer delay those of other clients.

While Python has a command, C holds back the later commands of other clients that name the same key or channel
(cluster/native/include/order.h). They may run once they cannot overtake it, or once it waits for something
that may take long, such as a primary. A forwarder's handshake with a known primary is no such wait.
"""

from functools import partial
from typing import Final

from azimuth.cluster.front.engine.client_errors import call_for
from azimuth.cluster.front.engine.native_path import NativePath
from azimuth.cluster.front.session.pipeline import Stall
from azimuth.cluster.front.session.session import Session

BLOCKED_CHECK_US: Final = 1_000  # a blocking command has no reply that shows that the engine has read it
_LONG_STALLS: Final = (Stall.UNAVAILABLE, Stall.MEMORY)


class OrderRelease:
    """The check that lets other clients continue after one session's borrowed commands."""

    def __init__(self, native_path: NativePath, session: Session) -> None:
        self._native_path = native_path
        self._session = session
        self._is_due = False
        self._is_early = False  # the check that is due may run before the flush of the newest commands
        self._has_reply = False  # the session has got a reply since it last dispatched a command

    def check_soon(self, *, has_reply: bool) -> None:
        """Schedule a check behind the flush of the session's lanes, after it has dispatched commands or has
        got a reply."""
        self._has_reply, self._is_early = has_reply, self._is_due
        if not self._is_due:
            self._is_due = True
            self._native_path.call_soon(partial(call_for, self._session, self._check))

    def _check(self, *, was_blocked: bool = False) -> None:
        session, core = self._session, self._native_path.core
        self._is_due = False
        if not (session.native_id and core.delays_others(session.native_id)):
            return
        if self._is_early and not self._native_path.has_engine_lanes:
            self.check_soon(has_reply=self._has_reply)
            return
        is_blocked = session.replies.blocked_in is not None
        if not self._native_path.has_engine_lanes and self._awaits_other_node():
            return  # that answer causes the next check
        if self._are_commands_sent() or (was_blocked and not session.lanes.is_connecting):
            core.release_others(session.native_id)
        elif is_blocked:
            self._is_due = True
            check = partial(self._check, was_blocked=not session.lanes.is_connecting)
            self._native_path.io.call_later(BLOCKED_CHECK_US, partial(call_for, session, check))

    def _awaits_other_node(self) -> bool:
        """Return whether a forwarded command waits for a handshake or for another shard's reply, or is a
        subscription without its confirmation. A message can be published at any shard."""
        session = self._session
        lane = session.lanes.dedicated
        is_connecting = session.pipeline.stall is Stall.UNAVAILABLE and session.lanes.awaits_leader
        has_unsent = lane is not None and lane.has_waiting_requests
        return is_connecting or has_unsent or session.subscriber.awaits_confirmation

    def _are_commands_sent(self) -> bool:
        """Return whether no later command can overtake those of the session, or may wait for them."""
        session, stall = self._session, self._session.pipeline.stall
        if stall in _LONG_STALLS or session.output.is_backpressured:
            return True
        if stall in (Stall.TURN, Stall.BORROWED):
            return False
        if not self._native_path.has_engine_lanes:  # the primary keeps the order of a forwarder's commands
            return not (session.input.has_deferred or session.input.buffered) or stall is not Stall.DRAIN
        return not session.replies or (self._has_reply and stall is None)
