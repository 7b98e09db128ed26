"""Notices when a node may hold more memory for a client, so that idle clients never need to be measured.

A session's parts count the bytes that pass through them. At each `counted_bytes_min`, the node measures
the session against its budget (front/clients/memory_budget.py). Large replies are counted while they still
arrive on a lane, because a single one can exceed the budget.
"""

from collections.abc import Callable
from typing import Final

from azimuth.cluster.front.protocol.resp import COMMAND_BYTES_MAX, ReplySplitter
from azimuth.cluster.front.rules.effect_guards import EFFECT_BYTES_MAX
from azimuth.cluster.shard.ledger import REPLY_LOST, shortened_reply

HOLDS_SHARED_STATE = True

CLIENT_MEMORY_BYTES_MAX: Final = 512 << 20  # the default budget, unless the process has little memory
COMMANDS_IN_BUDGET: Final = 4  # a node's budget has room for at least this many of the largest commands
GROWTH_BYTES_MIN: Final = 16 << 10  # a client that holds this much is always counted
UNCOUNTED_BYTES: Final = 2 << 10  # one that holds less never is; that is a part of a connection's fixed cost
# A write in flight is also an effect, a log entry, a WAL record and messages to the other members.
WRITE_COPIES: Final = 8
WINDOW_BYTES_MAX: Final = 16 << 20  # see front/session/read_window.py, also for the next
EXTRA_READS_MAX: Final = 7
DISCARDED: Final = b"-ERR the reply was discarded, because its client has disconnected\r\n"
# Below this budget, a process saves memory at the cost of speed, or its fixed costs would exceed the budget.
AMPLE_BUDGET_BYTES: Final = 64 << 20


def spare_bytes(budget_bytes: int) -> int:
    """Return how much memory a cache or a shared buffer may keep that is charged to no client."""
    return budget_bytes // (8 if budget_bytes >= AMPLE_BUDGET_BYTES else 16)


def counted_bytes_min(budget_bytes: int, connections: int) -> int:
    """Return how much one of `connections` clients must hold to be counted."""
    share_bytes = spare_bytes(budget_bytes) // connections if connections else GROWTH_BYTES_MIN
    return max(UNCOUNTED_BYTES, min(GROWTH_BYTES_MIN, share_bytes))


def log_share_bytes(budget_bytes: int) -> int:
    """Return the limit on a primary's effects that are not in the log yet, and on its queue to each peer."""
    return max(budget_bytes // COMMANDS_IN_BUDGET, COMMAND_BYTES_MAX)


def write_bytes_max(budget_bytes: int) -> int:
    """Return the size of the largest log entry that fits into a node's budget. A member can hold four such
    entries or copies at once beside its other work, and may grow by twice the budget."""
    return max(budget_bytes, COMMANDS_IN_BUDGET * COMMAND_BYTES_MAX) * 3 // 8


class FlowControl:
    """The limits that the memory budget currently puts on all sessions and lanes of a process."""

    def __init__(self) -> None:
        self.window_bytes = WINDOW_BYTES_MAX
        self.counted_bytes_min = GROWTH_BYTES_MIN  # a client that holds less is not counted
        self.extra_reads_max = EXTRA_READS_MAX
        self.command_memory_bytes_max = CLIENT_MEMORY_BYTES_MAX  # of one command while it is parsed
        self.effect_bytes_max = EFFECT_BYTES_MAX  # of XREADGROUP and the like; a node may lower it
        self.links_max = 1  # of one client, each of which may get a copy of its record
        self.extra_reads = 0  # that the sessions have taken
        self.is_short = False  # a client may have only `GROWTH_BYTES_MIN` of commands in flight
        self.is_nearly_full = False  # a forwarder reads no input ahead
        self.is_full = False  # a lane that receives a large reply must stop reading
        self.paused_lanes: list[Callable[[], None]] = []  # each resumes one lane
        self.is_exhausted = False  # no command is forwarded until the surplus connections have been freed
        self.paused_clients: dict[object, Callable[[], None]] = {}  # each resumes the client that is its key


class MemoryMeter:
    """The counter of bytes that were added for one client since it was last measured."""

    __slots__ = ("_added_bytes", "_on_growth", "flow", "is_closed", "reply_bytes", "unparsed_bytes")

    def __init__(self, on_growth: Callable[[], None], flow: FlowControl) -> None:
        self.flow = flow
        self.unparsed_bytes = 0  # that the client's own lanes have received and not parsed yet
        self.reply_bytes = 0  # of large replies that are still in a lane or at the gate
        self.is_closed = False  # the client is being disconnected, so nothing is kept for it
        self._added_bytes = 0
        self._on_growth = on_growth

    def add(self, size: int) -> None:
        """Count `size` bytes that the node may now hold for the client."""
        self._added_bytes += size
        if self._added_bytes >= self.flow.counted_bytes_min:
            self._added_bytes = 0
            self._on_growth()

    def add_arriving_reply(self, size: int) -> None:
        self.reply_bytes += size
        self.add(size)

    def on_replies_delivered(self, size: int) -> None:
        self.reply_bytes = max(0, self.reply_bytes - size)


def meter_of(client: object) -> MemoryMeter | None:
    """Return the meter of a reply's recipient, or None if the reply is for the node itself."""
    meter = getattr(client, "memory", None)
    return meter if isinstance(meter, MemoryMeter) else None


class LargeReplies:
    """The accounting of the large replies on one lane. Each is charged to its client as it arrives, or is
    discarded piece by piece if that client has disconnected. But the reply to a numbered command is kept for
    its completion record if it has at most `recordable_bytes`, which is 0 for other commands."""

    def __init__(self, splitter: ReplySplitter) -> None:
        self.is_in_progress = False  # a large reply is incomplete
        self.flow: FlowControl | None = None  # known once a client has got a large reply
        self._splitter = splitter
        self._charged_bytes = self._discarded_bytes = 0  # of that reply

    def on_incomplete(self, client: object, recordable_bytes: int) -> None:
        """Account for the bytes in the splitter, which begin the next reply to `client`."""
        self.is_in_progress = True
        size = self._discarded_bytes + self._splitter.buffered
        if not self._maybe_charge(client, size) and size > recordable_bytes:
            self._discarded_bytes += self._splitter.discard_scanned()

    def on_complete(self, client: object, reply: bytes, recordable_bytes: int) -> bytes:
        """Account for a whole reply to `client`. Returns it, or a short error if it is discarded."""
        is_kept = self._maybe_charge(client, len(reply)) or len(reply) <= recordable_bytes
        is_whole = not self._discarded_bytes
        self.is_in_progress, self._charged_bytes, self._discarded_bytes = False, 0, 0
        if is_kept and is_whole:
            return reply
        if not recordable_bytes:
            return DISCARDED
        return shortened_reply(reply) if is_whole else REPLY_LOST  # an error is one line, so it stays whole

    def _maybe_charge(self, client: object, size: int) -> bool:
        """Charge the current reply, which now has `size` bytes. Returns False if nobody will read it."""
        if (meter := meter_of(client)) is None:
            return True
        self.flow = meter.flow
        if meter.is_closed:
            return False
        meter.add_arriving_reply(size - self._charged_bytes)
        self._charged_bytes = size
        return True
