"""Reads from the committed log the messages that resumed subscribers have missed.

All subscribers resume after a failover, so those that are waiting share one pass over the log. A subscriber
gets all its messages or none: it is refused if the log lacks its position, if it has missed too much, or if
the log says that a message of another node was lost (confirmations.py).
"""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from typing import Final, Protocol

from azimuth.cluster.front.forwarding.message_batches import Resumption
from azimuth.cluster.front.protocol.channel_patterns import can_match_exactly, matches
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.session.output import PUSHED_BYTES_MAX
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.shard.log_reader import CommittedLog, LogPositionGone, LogReader
from azimuth.cluster.shard.publications import LOSS_CHANNEL, LoggedMessage, messages_in
from azimuth.cluster.types import Offset

EFFECT_BYTES_MAX: Final = 128 << 20  # that are searched for one subscriber
STEP_WORK: Final = 2_000  # matches and deliveries between two turns of the event loop
LOST_MESSAGE: Final = "a message of another node was lost"


class ReplayTarget(Protocol):
    """A subscriber's lane. `CommittedLane` documents the methods."""

    protocol: int
    is_closed: bool

    def hold(self, size: int) -> None: ...
    def on_replayed(self, end: Offset, messages: list[bytes], last_end: Offset) -> None: ...


@dataclass(slots=True, eq=False)
class Replay:
    """One subscriber's request for the messages after offset `begin`, up to offset `end`."""

    lane: ReplayTarget
    resumption: Resumption
    begin: Offset
    end: Offset
    refuse: Callable[[str], None]  # gets the reason, and closes the lane
    messages: list[bytes] = field(default_factory=list)
    size: int = 0
    last_end: Offset = field(init=False)  # of the last message, or `begin`

    def __post_init__(self) -> None:
        self.last_end = self.begin

    def covers(self, message: LoggedMessage) -> bool:
        return self.begin < message.end <= self.end and not self.lane.is_closed

    def add(self, frame: bytes, end: Offset) -> None:
        self.last_end = end
        self.size += len(frame)
        if self.size > PUSHED_BYTES_MAX:
            self.refuse("too many missed messages")
        else:
            self.messages.append(frame)
            self.lane.hold(len(frame))


class Replays:
    """The queue of a primary's replays."""

    def __init__(self, log: CommittedLog, call_soon: Callable[[Callable[[], None]], None]) -> None:
        self._log = log
        self._call_soon = call_soon
        self._waiting: list[Replay] = []
        self._steps: Iterator[bool] | None = None  # set while there is work

    def add(self, replay: Replay) -> None:
        """Start a replay, whose end must be committed."""
        if not 0 <= replay.end - replay.begin <= EFFECT_BYTES_MAX:
            replay.refuse("position too far back")
        elif replay.begin == replay.end:
            replay.lane.on_replayed(replay.end, [], replay.last_end)
        else:
            self._waiting.append(replay)
            if self._steps is None:
                self._steps = self._run()
                self._call_soon(self._step)

    def _step(self) -> None:
        assert self._steps is not None
        if next(self._steps, False):
            self._call_soon(self._step)
        else:
            self._steps = None

    def _run(self) -> Iterator[bool]:
        """Serve the waiting replays, and yield True whenever the event loop should run."""
        while self._waiting:
            replays, self._waiting = self._waiting, []
            begin = min(replay.begin for replay in replays)
            reader = None
            try:
                reader = self._log.read_from(begin)
                yield from _search(reader, replays)
            except LogPositionGone:
                reached = begin if reader is None else reader.offset
                for replay in replays:
                    if replay.begin > reached:
                        self._waiting.append(replay)
                    else:
                        replay.refuse("position no longer in the log")
                yield True
                continue
            finally:
                if reader is not None:
                    reader.close()
            for replay in replays:
                replay.lane.on_replayed(replay.end, replay.messages, replay.last_end)


def _search(reader: LogReader, replays: list[Replay]) -> Iterator[bool]:
    """Add the messages in the log to the replays that match them."""
    channels, patterns, shard_channels = (_by_name(replays, which) for which in range(3))
    end, work = max(replay.end for replay in replays), 0
    while reader.offset < end and not all(replay.lane.is_closed for replay in replays):
        for entry in reader.read():
            for message in messages_in(entry.payload) if entry.kind is EntryKind.EFFECTS else ():
                channel = message.channel
                if message.is_sharded:
                    if channel == LOSS_CHANNEL:
                        _refuse(replays, message, LOST_MESSAGE)
                    work += _deliver(shard_channels.get(channel, []), message, [b"smessage"])
                else:
                    work += _deliver(channels.get(channel, []), message, [b"message"])
                for pattern, subscribed in () if message.is_sharded else patterns.items():
                    if not can_match_exactly(pattern, channel):
                        _refuse(subscribed, message, "pattern or channel too long")
                    is_match = matches(pattern, channel)
                    work += _deliver(subscribed if is_match else [], message, [b"pmessage", pattern])
                    if work >= STEP_WORK:
                        work = 0
                        yield True
                if work >= STEP_WORK:
                    work = 0
                    yield True
        yield True


def _by_name(replays: list[Replay], which: int) -> dict[bytes, list[Replay]]:
    """Group the replays by their channels, patterns or shard channels, as `Resumption.names` orders them."""
    grouped: dict[bytes, list[Replay]] = {}
    for replay in replays:
        for name in dict.fromkeys(replay.resumption.names[which]):
            grouped.setdefault(name, []).append(replay)
    return grouped


def _deliver(replays: list[Replay], message: LoggedMessage, header: list[bytes]) -> int:
    """Add a message to those of `replays` that have missed it, and return the amount of work."""
    if replays:
        frame = encode_command([*header, message.channel, message.text])
        frames = {2: frame, 3: b">" + frame[1:]}
        for replay in replays:
            if replay.covers(message):
                replay.add(frames[replay.lane.protocol], message.end)
    return 1 + len(replays)


def _refuse(replays: list[Replay], message: LoggedMessage, reason: str) -> None:
    for replay in replays:
        if replay.covers(message):
            replay.refuse(reason)
