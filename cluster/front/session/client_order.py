"""One client's part of the order of arrival (front/lanes/arrival_order.py), if there is no native path.

A position counts the bytes of the client's input since it connected.
"""

import re
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Final

from azimuth.cluster.front.clients.client_errors import call_for
from azimuth.cluster.front.clients.client_state import Client
from azimuth.cluster.front.lanes.accesses import Accesses, accesses_of
from azimuth.cluster.front.lanes.arrival_order import WINDOW_BYTES, Arrival, ArrivalOrder, Release
from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.resp import Command, CommandParser, CommandTooLarge, ProtocolError
from azimuth.cluster.front.session.host import SessionHost
from azimuth.cluster.front.session.order_release import OrderRelease
from azimuth.cluster.front.session.pipeline import Pipeline, Stall
from azimuth.cluster.front.session.subscriber import Subscriber
from azimuth.cluster.front.session.transaction import Transaction
from azimuth.cluster.shard.routing.slots import key_slot

# A longer pipeline that waits only for its own turn or replies is marked only if it may have a command whose
# result depends on later commands. Clients with long pipelines for the same keys would otherwise take turns.
SHORT_PIPELINE_BYTES: Final = 1 << 10
# Each pattern begins with a literal and is for lower case, because any other search is many times slower.
_OBSERVERS: Final = (re.compile(rb"subscribe\r"), re.compile(rb"\n(?:watch|xread|b[lrz](?:m?pop|move))"))


class ClientOrder:
    """The unsent arrivals of one session, and its wait for those of others."""

    def __init__(
        self,
        client: Client,
        host: SessionHost,
        order: ArrivalOrder,
        pipeline: Pipeline,
        subscriber: Subscriber,
        transaction: Callable[[], Transaction | None],
    ) -> None:
        """Start without arrivals. `transaction()` must return the client's open transaction."""
        self._client = client
        self._host = host
        self._order = order
        self._pipeline = pipeline
        self._commands = pipeline.commands
        self._subscriber = subscriber
        self._transaction = transaction
        self._release = OrderRelease(client, pipeline, subscriber, self, order.call_soon)
        self._arrivals: deque[Arrival] = deque()
        self._passed: list[Command] = []  # the commands that were let through since the last `on_progress`
        self._marked_until = 0
        self._exempt_until = 0  # the commands up to this position neither wait nor delay others

    @property
    def _parsed_until(self) -> int:
        return self._commands.bytes_in - self._commands.buffered

    # -- waiting for other clients -------------------------------------------------------------------------

    def maybe_hold(self, command: Command, lane: ClientLane | None) -> bool:
        """Hold `command` if it could overtake another client's command, and return whether it was held.
        `lane` is its lane to the local engine, if it has one."""
        host, order = self._host, self._order
        if host.table is None or not (host.is_primary or host.is_forwarding):
            return False
        order.use_lane(lane, host.table)
        commands = self._with_transaction([command])
        has_order = order and self._parsed_until > self._exempt_until and not self._pipeline.is_in_outage
        if has_order and self._maybe_wait(command, commands):
            return True
        self._passed += commands
        return False

    def _maybe_wait(self, command: Command, commands: Sequence[Command]) -> bool:
        accesses, position = self._accesses_of(commands), self._parsed_until
        own = next((arrival for arrival in self._arrivals if arrival.end >= position), None)
        if (blocker := self._order.find_blocker(accesses, self, own)) is None:
            return False
        self._pipeline.end_wait()
        self._pipeline.hold(command, Stall.ORDER)
        self._order.wait(self, blocker)
        if accesses.may_publish and self._host.server_state.routes_to_shards():
            self._mark([])  # the script and the subscription may be at different shards
            for arrival in self._arrivals:
                arrival.has_several_shards |= any(one.is_channel for one in blocker.accesses.items)
        return True

    def resume(self) -> None:
        if not self._client.closed:
            call_for(self._client, self._pipeline.resume_from, Stall.ORDER)

    def exempt(self, release: Release) -> None:
        self._exempt_until = self._commands.bytes_in
        self.release(0, release)
        if self._pipeline.stall is Stall.ORDER:
            self._order.call_soon(self.resume)

    # -- delaying other clients ----------------------------------------------------------------------------

    @property
    def delays_others(self) -> bool:
        return bool(self._arrivals)

    def on_progress(self) -> None:
        """Mark the commands that the session could not send, and release those that it has sent."""
        passed, self._passed = self._passed, []
        if self._marked_until < self._commands.bytes_in and self._is_delayed(passed):
            self._mark(passed)
        if not self._arrivals:
            return
        if self._host.is_forwarding or not self._release.keeps_place:
            self._release.check_soon()
        else:  # the lanes to the engine mark their commands themselves
            self.release(self._release.unsent_bytes, Release.DONE)

    def release(self, unsent_bytes: int, release: Release) -> None:
        while self._arrivals and self._arrivals[0].end <= self._commands.bytes_in - unsent_bytes:
            self._order.finish(self._arrivals.popleft(), release)
        if not self._arrivals:
            self._marked_until = self._exempt_until

    def _is_delayed(self, passed: Sequence[Command]) -> bool:
        """Return whether the session has commands that a later command could overtake, and that keep their
        place. `passed` are those that it has just dispatched."""
        pipeline, stall, lane = self._pipeline, self._pipeline.stall, self._pipeline.replies.lane
        is_forwarded = lane is not None and self._host.is_forwarding
        if stall is None and not is_forwarded and not self._subscriber.unconfirmed_bytes:
            return False
        if self._client.closed or stall is Stall.CLOSING or not self._release.keeps_place:
            return False
        if stall is None and lane is not None:
            return lane.has_waiting_requests or any(one.args[0].lower() == b"watch" for one in passed)
        if pipeline.replies.blocked_in is not None:
            return is_forwarded and bool(passed)
        if stall not in (Stall.TURN, Stall.DRAIN) or self._commands.buffered <= SHORT_PIPELINE_BYTES:
            return True
        held = b"".join(command.raw[:WINDOW_BYTES] for command in self._commands.deferred)
        text = (held + self._commands.peek(0, WINDOW_BYTES)).lower()
        return any(pattern.search(text) for pattern in _OBSERVERS)

    def _mark(self, passed: Sequence[Command]) -> None:
        """Give an arrival to the unmarked commands among `passed`, the held ones and the buffered ones."""
        parsed_until = self._parsed_until
        commands = [*passed, *self._commands.deferred] if self._marked_until < parsed_until else []
        start = max(self._marked_until, parsed_until)
        text, parser = self._commands.peek(start - parsed_until, WINDOW_BYTES), CommandParser()
        parser.feed(text)
        with suppress(ProtocolError, CommandTooLarge):
            commands += iter(parser.next, None)
        self._marked_until = start + len(text) - parser.buffered
        accesses = self._accesses_of(self._with_transaction(commands))
        if accesses.items or accesses.may_publish:
            follows_others = bool(self._arrivals) or len(self._pipeline.replies) > len(passed)
            self._arrivals.append(arrival := self._order.add(accesses, self))
            arrival.end = self._marked_until
            if self._host.server_state.routes_to_shards():
                arrival.has_several_shards = follows_others or self._has_several_shards(accesses)

    def _has_several_shards(self, accesses: Accesses) -> bool:
        """Return whether commands with these `accesses` may depend on several shards. All channels count as
        one further shard."""
        shards = set()
        for name, is_channel, _ in accesses.items:
            if name is None and not is_channel:
                return True
            shards.add(
                None if name is None or is_channel else self._pipeline.outage_wait.shard_of(key_slot(name))
            )
        return accesses.has_keyless or len(shards) > 1

    def _with_transaction(self, commands: list[Command]) -> list[Command]:
        """Return `commands`, with those of the open transaction if one of them is EXEC."""
        transaction = self._transaction()
        if transaction is None or not any(one.args[0].lower() == b"exec" for one in commands):
            return commands
        return [*(command for command, _ in transaction.queued), *commands]

    def _accesses_of(self, commands: Sequence[Command]) -> Accesses:
        if (table := self._host.table) is None:
            return Accesses()
        return accesses_of((one.args for one in commands), table, is_logged_in=bool(self._client.user))
