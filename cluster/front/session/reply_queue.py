"""A client's commands in flight, and the order in which replies and push messages are sent to it.

All commands in flight are on one lane, whose own queue keeps their replies in order. A reply that the node
produces itself goes through that lane too, so that it cannot overtake the others.
"""

from collections import deque
from dataclasses import dataclass
from enum import Enum
from itertools import islice

from azimuth.cluster.front.clients.memory_meter import GROWTH_BYTES_MIN
from azimuth.cluster.front.lanes.lane import ClientLane, Receiver
from azimuth.cluster.front.native.path import lost_replies
from azimuth.cluster.front.protocol.resp import Command
from azimuth.cluster.front.session.output import Output
from azimuth.cluster.front.session.pipeline_writes import PipelineWrites
from azimuth.cluster.front.session.read_window import next_window


class Effect(Enum):
    """Whether a command in flight may change data. This decides its error if the reply is lost."""

    READ = "read"
    WATCH = "watch"
    WRITE = "write"


# A command in flight: its effect, the command itself if it can be retried, or the node's own reply to it.
InFlight = Effect | Command | bytes


def lost_reply(entry: InFlight, why: str, cluster_enabled: bool) -> bytes:
    """Return the error of `lost_replies` for a command in flight whose engine reply was lost. A reply that
    the node has produced itself is returned unchanged."""
    if isinstance(entry, bytes):
        return entry
    in_doubt, try_again = lost_replies(why, cluster_enabled=cluster_enabled)
    return in_doubt if entry is Effect.WRITE else try_again


def with_watches_in_doubt(lost: list[InFlight]) -> list[InFlight]:
    """Return the commands whose replies are `lost`, with each WATCH that precedes a write counted as a write.
    A definite error would tell the client that the transaction behind it has not run."""
    last_write = max((at for at, entry in enumerate(lost) if entry is Effect.WRITE), default=0)
    return [Effect.WRITE if it is Effect.WATCH and at < last_write else it for at, it in enumerate(lost)]


@dataclass(slots=True)
class BlockingCommand:
    """A command in flight that may take long, and that no other command of the client follows."""

    command: Command
    waits_for_others: bool  # like BLPOP and WAIT; False for a command that is only slow
    is_interrupted: bool = False  # the node has sent CLIENT UNBLOCK for it


@dataclass(slots=True)
class ReplyMode:
    """The state of CLIENT REPLY."""

    is_off: bool = False
    skips_next: bool = False  # SKIP applies to the next command
    skips_current: bool = False  # SKIP applies to the command in flight

    @property
    def is_suppressing(self) -> bool:
        return self.is_off or self.skips_current

    def set(self, mode: bytes) -> None:
        """Apply CLIENT REPLY `on`, `off` or `skip`. The caller must ensure that no command is in flight."""
        self.skips_next = mode == b"skip" and not self.is_off
        if mode != b"skip":
            self.is_off = mode == b"off"
            self.skips_current = False

    def begin_command(self) -> None:
        """Apply a pending SKIP to the command that is about to be dispatched."""
        self.skips_current, self.skips_next = self.skips_next, False

    def postpone_skip(self) -> None:
        """Undo `begin_command`, because the command will be dispatched again."""
        self.skips_next, self.skips_current = self.skips_current, False


class ReplyQueue:
    """The queue of a client's commands whose replies have not been sent. Its length is their number."""

    def __init__(self, receiver: Receiver, output: Output, writes: PipelineWrites) -> None:
        """Create an empty queue. `receiver` is the session, to which lanes deliver replies."""
        self.lane: ClientLane | None = None  # the lane of the commands in flight
        self.blocking: BlockingCommand | None = None
        self.mode = ReplyMode()
        self.writes = writes
        self.read_window = 1  # a read waits while this many commands are in flight
        self.large_reply_bytes = 0  # the size of the last reply if that was large
        self.command_bytes = 0  # an estimate for the commands in flight; valid only while there are any
        self._receiver = receiver
        self._output = output
        self._inflight: deque[InFlight] = deque()
        # Push messages that arrived while replies were pending, each with the number of replies before it.
        self._deferred_pushes: list[tuple[int, bytes]] = []
        self._deferred_bytes = 0
        self._flow = output.memory.flow
        self._extra_reads = 0  # taken from the shared allowance, until nothing is in flight

    def __len__(self) -> int:
        return len(self._inflight)

    @property
    def memory_bytes(self) -> int:
        """The size of the commands in flight, their replies so far, and the push messages behind them."""
        return self.command_bytes + self._output.memory.reply_bytes + self._deferred_bytes if self else 0

    @property
    def entries(self) -> list[InFlight]:
        return list(self._inflight)

    @property
    def blocked_in(self) -> Command | None:
        """The command in flight that waits for other clients or for replicas, such as BLPOP, or None."""
        blocking = self.blocking
        return blocking.command if blocking is not None and blocking.waits_for_others else None

    @property
    def only_blocks(self) -> bool:
        """Whether the only command in flight is one that may block indefinitely."""
        return self.blocked_in is not None and len(self._inflight) == 1

    @property
    def waits_on_closed_lane(self) -> bool:
        """Whether replies are expected from an engine connection that has been closed."""
        return bool(self._inflight) and self.lane is not None and self.lane.closed

    def maybe_take_extra_read(self) -> bool:
        """Allow one read beyond the window (read_window.py). Returns False if the read must wait."""
        if self.large_reply_bytes or self._flow.extra_reads >= self._flow.extra_reads_max:
            return False
        self._extra_reads += 1
        self._flow.extra_reads += 1
        return True

    def _return_extra_reads(self) -> None:
        self._flow.extra_reads -= self._extra_reads
        self._extra_reads = 0

    def add(self, entry: InFlight) -> None:
        """Record a command whose reply is expected."""
        self._inflight.append(entry)

    def add_reply(self, data: bytes) -> None:
        """Send a reply that the node has produced itself, after the replies to the commands in flight."""
        data = self.writes.convert_own(data)
        if self._inflight:
            self._inflight.append(data)
            if self.lane is not None:  # otherwise the `Subscriber` sends it after its confirmations
                self.lane.submit_local(self._receiver, data)
        else:
            self.write(data)

    def write(self, data: bytes) -> None:
        """Write replies to the client now, unless CLIENT REPLY suppresses them."""
        if data and not self.mode.is_suppressing:
            self._output.write(self.writes.convert_first(data))

    def complete(self, data: bytes, count: int) -> None:
        """Send `data`, the replies to the `count` oldest commands, and then the push messages that waited for
        them."""
        if count:
            data = self.writes.convert(data, (one is Effect.WRITE for one in islice(self._inflight, count)))
            self._output.memory.on_replies_delivered(len(data))
            self.command_bytes -= self.command_bytes * count // len(self._inflight)
            self.read_window = next_window(self.read_window, count, len(data), self._flow.window_bytes)
            self.large_reply_bytes = len(data) // count if len(data) >= GROWTH_BYTES_MIN * count else 0
        self.write(data)
        for _ in range(count):
            self._inflight.popleft()
        if self._extra_reads and not self._inflight:
            self._return_extra_reads()
        deferred, self._deferred_pushes = self._deferred_pushes, []
        for replies_before, push in deferred:
            if replies_before <= count:
                self._deferred_bytes -= len(push)
                self._output.write(push)
            else:
                self._deferred_pushes.append((replies_before - count, push))

    def push(self, data: bytes, *, precedes_newest_reply: bool = False) -> None:
        """Send a push message. It follows the replies to the commands in flight, because one of those may
        have published it. With `precedes_newest_reply`, it does not wait for the newest command."""
        if not self._output.admit_push(len(data)):
            return
        if (replies_before := len(self._inflight) - precedes_newest_reply) > 0 and not self.only_blocks:
            self._deferred_pushes.append((replies_before, data))
            self._deferred_bytes += len(data)
            self._output.memory.add(len(data))
        else:
            self._output.write(data)

    def flush_pushes(self) -> None:
        """Send all deferred push messages, because the replies that they wait for will not arrive."""
        deferred, self._deferred_pushes = self._deferred_pushes, []
        self._deferred_bytes = 0
        for _, push in deferred:
            self._output.write(push)

    def clear(self) -> None:
        """Forget the commands in flight without answering them."""
        self._inflight.clear()
        self._return_extra_reads()
        self._output.memory.reply_bytes = 0

    def release_memory(self) -> None:
        """Discard the deferred push messages and the blocking command of a client that has disconnected."""
        self._deferred_pushes, self._deferred_bytes, self.blocking = [], 0, None

    def on_drained(self) -> None:
        """Reset the state that belongs to the commands in flight, after the last one was answered."""
        self.lane = self.blocking = None
        self.mode.skips_current = False
