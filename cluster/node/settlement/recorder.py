"""Does the work that the ledger of numbered commands (shard/ledger.py) needs from its node."""

from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.engine.protocol import Lane
from azimuth.cluster.front.lanes.lane_completions import NumberedCommands
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.part import Part
from azimuth.cluster.node.settlement.retention import RETENTION_US
from azimuth.cluster.shard.replica_host import Serving

IDLE_RECORDS_BYTES_MAX: Final = 64 << 10  # of commands without effects; then they get an entry of their own
# After this many entries or bytes of effects, or this much time with any effects, blocked commands are
# recorded as waiting. That bounds the search for their records, and keeps it within the retained log.
WAITING_ENTRIES: Final = 5_000
WAITING_BYTES: Final = 16 << 20
WAITING_US: Final = RETENTION_US // 2
_PING: Final = b"*1\r\n$4\r\nPING\r\n"


class Recorder(Part):
    """The driver of the ledger: it sends the probes, and passes new cuts on to the log and the lanes."""

    def __init__(self, context: NodeContext, wake_native_path: Callable[[], None]) -> None:
        budget_bytes = context.settings.client_budget_bytes
        self.commands = NumberedCommands(lambda: context.ledger, self.advance_soon, budget_bytes)
        self._context = context
        self._wake_native_path = wake_native_path
        self._is_scheduled = False
        self._lane: Lane | None = None  # for the probes
        self._probe: object = None  # identifies the probe in flight
        self._marked_index = self._marked_offset = 0
        self._marked_us = context.host.now_us()

    def advance_soon(self) -> None:
        """Schedule `advance` for the end of this iteration of the event loop."""
        if not self._is_scheduled:
            self._is_scheduled = True
            self._context.host.call_soon(self.advance)

    def advance(self) -> None:
        """Use the ledger's newest cut, and send a probe if one is needed for the next."""
        self._is_scheduled = False
        context = self._context
        if not context.is_primary:
            context.ledger.reset(context.ledger.cut)  # or its lost commands would keep asking for a probe
        context.ledger.watch()  # first, so that no cut is missed
        if not context.is_primary or context.installing:
            return
        context.replica.on_cut()
        self._wake_native_path()
        self.commands.release_held_lanes()
        if context.replica.engine is not None and context.ledger.maybe_begin_probe():
            self._probe = object()
            self._lane = self._lane or context.replica.engine.open_lane(self._on_reply, self.on_lanes_lost)
            self._lane.write(_PING)

    def _on_reply(self, data: bytes) -> None:
        """End the probe once the lanes that were readable together with its reply have been read."""
        if data.endswith(b"\n"):
            call_soon = self._context.host.call_soon
            call_soon(partial(call_soon, partial(self._end_probe, self._probe, is_answered=True)))

    def _end_probe(self, probe: object, *, is_answered: bool) -> None:
        if probe is not None and probe is self._probe:
            self._probe = None
            self._context.ledger.end_probe(is_answered)
            if is_answered:
                self.advance()

    def on_lanes_lost(self) -> None:
        lane, self._lane = self._lane, None
        if lane is not None:
            lane.close()
        self._end_probe(self._probe, is_answered=False)

    def on_serving_changed(self, serving: Serving) -> None:
        self.advance_soon()

    def on_slow_tick(self, now_us: int) -> None:
        context = self._context
        if not context.is_primary:
            return
        stream = context.replica.stream
        if (
            not 0 <= stream.index - self._marked_index < WAITING_ENTRIES
            or stream.offset - self._marked_offset >= WAITING_BYTES
            or (stream.offset != self._marked_offset and now_us - self._marked_us >= WAITING_US)
        ):
            self._marked_index, self._marked_offset, self._marked_us = stream.index, stream.offset, now_us
            self.commands.record_waiting()
        if context.ledger.unlogged_bytes > IDLE_RECORDS_BYTES_MAX and context.ledger.cut == stream.offset:
            context.replica.propose_idle_records()
        if self.commands.blocked or context.ledger.cut < context.replica.batcher.tapped:
            self.advance()  # in case the connection for the probes was lost
