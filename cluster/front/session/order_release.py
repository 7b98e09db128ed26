"""Decides when the commands that a session has received no longer delay those of other clients.

front/lanes/arrival_order.py has the rule. The marks are in C (native_client.py), or without the native path
in `ClientOrder`.
"""

from collections.abc import Callable
from functools import partial
from typing import Protocol

from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.lanes.arrival_order import Release
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.subscriber import Subscriber


class MarkedInput(Protocol):
    """The marks of the commands that a session has received."""

    @property
    def delays_others(self) -> bool:
        """Whether any of these commands is marked."""
        ...

    def release(self, unsent_bytes: int, release: Release) -> None:
        """Remove the marks, except those of the commands in the last `unsent_bytes` of the input."""
        ...


class OrderRelease:
    """The check that lets other clients continue after one session's commands."""

    def __init__(
        self,
        client: Client,
        pipeline: Pipeline,
        subscriber: Subscriber,
        marks: MarkedInput,
        call_soon: Callable[[Callable[[], None]], None],
    ) -> None:
        self._client = client
        self._pipeline = pipeline
        self._subscriber = subscriber
        self._marks = marks
        self._call_soon = call_soon
        self._is_due = False
        self._awaited_lane: ClientLane | None = None

    @property
    def keeps_place(self) -> bool:
        """Whether the session's commands wait for nothing that ends their order."""
        pipeline = self._pipeline
        awaits_login = pipeline.pending_request is not None and not self._client.user  # anybody can cause it
        return not (pipeline.is_in_outage or pipeline.awaits_client_or_memory or awaits_login)

    @property
    def unsent_bytes(self) -> int:
        """The size of the input from the first command on that has not been queued on a lane. A command that
        runs in several steps counts until it is answered, and those behind a blocked command do not count."""
        commands, replies = self._pipeline.commands, self._pipeline.replies
        if replies.blocked_in is not None or self._pipeline.stall is Stall.CLOSING:
            return 0
        size = commands.buffered + sum(len(command.raw) for command in commands.deferred)
        is_running = self._pipeline.stall is Stall.DRAIN and commands.held is None
        return size + (self._subscriber.unconfirmed_bytes or is_running)

    def check_soon(self) -> None:
        """Schedule a check, because the session has got input, dispatched commands or got a reply."""
        if not self._is_due:
            self._is_due = True
            self._call_soon(partial(call_for, self._client, self._check))

    def _check(self) -> None:
        self._is_due = False
        replies = self._pipeline.replies
        if self._client.closed or not self._marks.delays_others:
            return
        lane = replies.lane if replies else None
        if not self.keeps_place:
            self._marks.release(0, Release.OUTAGE if self._pipeline.is_in_outage else Release.DONE)
        elif lane is None or lane.has_sent_all:
            self._marks.release(self.unsent_bytes, Release.WRITTEN if replies else Release.DONE)
        elif lane is not self._awaited_lane:
            self._awaited_lane = lane
            lane.when_sent(partial(call_for, self._client, self._on_sent))

    def _on_sent(self) -> None:
        self._awaited_lane = None
        self._check()
