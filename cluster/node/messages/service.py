"""A node's subscriptions, which can be resumed (front/forwarding/message_batches.py).

A position names the shard, a committed entry and an offset in the effect stream. The entry's term shows
whether the position is from this log: after an accepted loss of data, the same offset has other effects.

A subscriber is refused if the log cannot show all that it has missed. Its client is then disconnected, and
the reason is logged as `subscribers_closed`.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Final

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.forwarding.message_batches import BatchReceiver, Resumption
from azimuth.cluster.front.protocol.channel_patterns import covers_notifications
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.node.context import NodeContext
from azimuth.cluster.node.messages.committed_lane import CommittedLane
from azimuth.cluster.node.messages.replay import LOST_MESSAGE, Replay, Replays
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.node.part import Part
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.shard.publications import LOSS_CHANNEL, messages_in
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Index, Offset

REFRESHED_PER_SLOW_TICK_MAX: Final = 256  # subscribers whose position is advanced by an empty batch
CONNECT_US: Final = 250_000  # the part of a command's wait that its forwarder's measurement may lack

Execute = Callable[[Sequence[bytes], Callable[[bytes], None]], None]


class MessageService(Part):
    """The node's `BatchSource`, and the `LaneHost` of its lanes."""

    def __init__(self, context: NodeContext, parameters: Parameters, execute: Execute, turns: Turns) -> None:
        """Start without subscribers. `execute` runs a command on the engine, and replies after the commit."""
        self._context = context
        self._parameters = parameters
        self._execute = execute
        self._turns = turns
        self._lanes: dict[CommittedLane, None] = {}  # the next ones to be refreshed come first
        self._replays = Replays(context.committed_log, context.host.call_soon)
        self._loss_offset = -1  # no position up to here is resumed
        self._has_had_subscribers = False
        self._start: tuple[int, Offset] | None = None  # the time and offset at which it began to serve
        self._refusals: Counter[str] = Counter()  # by reason, since the last slow tick

    def open(
        self,
        engine: OpensLanes,
        resumption: Resumption,
        user: str | None,
        protocol: int,
        receiver: BatchReceiver,
    ) -> CommittedLane:
        lane = CommittedLane(
            self,
            engine,
            resumption,
            user,
            protocol,
            receiver,
            self._pause_offset(resumption),
            is_at_primary=self._context.is_primary,
        )
        self._lanes[lane] = None
        self._has_had_subscribers = True
        return lane

    def _pause_offset(self, resumption: Resumption) -> Offset | None:
        """Return the offset at which this node began to serve, if the subscriber's next commands have waited
        since then. Returns None otherwise, or if the log cannot show all messages after that offset."""
        if (
            not resumption.waited_us
            or self._start is None
            or self._reason_against(Resumption(patterns=[b"*"]))
        ):
            return None
        since_us, offset = self._start
        return offset if self._context.host.now_us() - since_us <= resumption.waited_us + CONNECT_US else None

    def record_loss(self, is_certain: bool, on_done: Callable[[bool], None]) -> None:
        """Disconnect all subscribers, because a published message may not have reached this shard's log.

        The log gets a mark, for subscribers that resume at a later primary. `on_done` learns whether that
        succeeded. It is not called if the lanes are lost first.

        Every restart of another shard can raise the suspicion of a loss, which must not change the log of an
        idle cluster. So the mark is left out if the loss is not certain and this node has had no subscriber.
        Later primaries then refuse the older positions, because those skip this node's term.
        """
        words = [b"SPUBLISH", LOSS_CHANNEL, b""] if is_certain or self._has_had_subscribers else [b"ROLE"]
        self._execute(words, lambda reply: on_done(reply[:1] != b"-"))
        self.disconnect_subscribers()

    def disconnect_subscribers(self) -> None:
        """Refuse this node's subscribers, also those that resume later, because they may lack a message."""
        self._loss_offset = self._context.replica.stream.offset
        for lane in list(self._lanes):
            self._refuse(lane, LOST_MESSAGE)

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Disconnect a replica's subscribers if `entries` have the mark of a loss."""
        for entry in entries if self._lanes and not self._context.is_primary else ():
            may_have_mark = entry.kind is EntryKind.EFFECTS and LOSS_CHANNEL in entry.payload
            if may_have_mark and any(one.channel == LOSS_CHANNEL for one in messages_in(entry.payload)):
                self.disconnect_subscribers()

    def _refuse(self, lane: CommittedLane, reason: str) -> None:
        if not lane.is_closed:
            self._refusals[reason] += 1
            lane.refuse()

    # -- LaneHost ------------------------------------------------------------------------------------------

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None:
        self._context.call_later(delay_us, callback)

    def after_commit(self, offset: Offset, size: int, callback: Callable[[], None]) -> None:
        replica = self._context.replica
        if not self._context.is_primary:  # a replica's engine has only committed effects
            callback()
            return
        if offset > replica.gate.committed:
            replica.on_boundary(offset, is_awaited=True)
        replica.gate.submit(offset, callback, size)
        if len(replica.gate):
            self._context.touch()  # the gate may need a ReadIndex round

    def position_at(self, offset: Offset) -> bytes:
        context = self._context
        index = context.replica.stream.index
        return b"%b:%d:%d:%d" % (context.shard.id.encode(), index, context.raft.term_at(index), offset)

    def replay(self, lane: CommittedLane, resumption: Resumption, end: Offset) -> None:
        if lane.is_closed:
            return
        begin = self._offset_of(resumption.position)
        if begin is None:
            self._refuse(lane, "position from another log")
        elif begin <= self._loss_offset:
            self._refuse(lane, LOST_MESSAGE)
        elif lane.is_for_forwarder and self._skips_a_term(resumption.position):
            self._refuse(lane, "an earlier primary may have known of a lost message")
        elif reason := self._reason_against(resumption):
            self._refuse(lane, reason)
        else:
            self._replays.add(Replay(lane, resumption, begin, end, partial(self._refuse, lane)))

    def forget(self, lane: CommittedLane) -> None:
        del self._lanes[lane]

    def _offset_of(self, position: bytes) -> Offset | None:
        """Return the offset of a position. Returns None if the position is not from this shard's log."""
        context, raft = self._context, self._context.raft
        shard, *words = position.split(b":", 3)
        numbers = [number for number in map(strict_integer, words) if number is not None and number >= 0]
        if shard != context.shard.id.encode() or len(numbers) != 3:
            return None
        index, term, offset = numbers
        if index > raft.last_index or (index >= raft.first_index - 1 and raft.term_at(Index(index)) != term):
            return None
        return Offset(offset)

    def _skips_a_term(self, position: bytes) -> bool:
        """Return whether there are other shards, and the log may have a term between that of a valid position
        and the current one."""
        if len(self._context.topology.shards) == 1:
            return False
        raft, term = self._context.raft, int(position.split(b":")[2])
        indexes = range(raft.first_index - 1, raft.last_index + 1)
        later = bisect_right(indexes, term, key=lambda index: raft.term_at(Index(index)))
        return term < raft.term - 1 and (later == 0 or raft.term_at(Index(indexes[later])) < raft.term)

    def _reason_against(self, resumption: Resumption) -> str:
        """Return why the log may lack messages for these subscriptions, or "" if it has all."""
        context = self._context
        is_notifying = not {"K", "E"}.isdisjoint(self._parameters.values.get("notify-keyspace-events", ""))
        if is_notifying and covers_notifications(resumption.channels, resumption.patterns):
            return "keyspace notifications are not logged"
        if not context.cluster_enabled:
            return ""
        if any(
            context.shard_map.owner(key_slot(one)) != context.shard.id for one in resumption.shard_channels
        ):
            return "channel moved to another shard"
        return ""

    # -- Part ----------------------------------------------------------------------------------------------

    def on_slow_tick(self, now_us: int) -> None:
        """Advance the positions of subscribers that get no messages, so that these stay in the log."""
        for lane in list(islice(self._lanes, REFRESHED_PER_SLOW_TICK_MAX)):
            self._lanes[lane] = self._lanes.pop(lane)
            lane.refresh_position(self._context.replica.stream.offset)
        for reason, count in sorted(self._refusals.items()):
            self._context.log.warning("subscribers_closed", reason=reason, count=count)
        self._refusals.clear()

    def on_serving_changed(self, serving: Serving) -> None:
        if serving is not Serving.PRIMARY:
            self._start = None
        elif self._start is None:
            self._start = self._context.host.now_us(), self._context.replica.stream.offset
            self._reclaim_lanes()

    def on_lanes_lost(self) -> None:
        """Silence all lanes now, and close them over several iterations of the event loop."""
        lanes = [lane for lane in self._lanes if not lane.is_closed]
        for lane in lanes:
            lane.silence()
        if self._context.is_primary:
            self._reclaim_lanes()
        self._turns.run_exclusively(self._context.host.now_us, (lane.lose for lane in lanes))

    def _reclaim_lanes(self) -> None:
        """Stop C from releasing the messages of silenced lanes, which it does only at a primary."""
        for lane in self._lanes:
            lane.reclaim()
