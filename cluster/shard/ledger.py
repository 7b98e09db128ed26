"""The ledger of a primary's numbered commands, which keeps their effects and replies in the same commit.

A forwarder numbers its writes (front/settlement/). The primary logs a *completion record* for each, in a
RECORD entry directly before the entry with its effects. A missing record must prove that the log has no
effects of the command. So an entry may end only at a *cut*: an offset that no numbered command spans.

1. The newest command boundary becomes a cut when no numbered command is running.
2. So that this happens, a lane holds its next numbered commands while a boundary waits. It may send them
   after the next cut. A lane whose running commands still lack an offset is not held, because only its next
   batch can end them.
3. A blocked pop does not count as running until its reply begins to arrive. But the engine may have served it
   before a boundary that another lane has reported. So a *probe* confirms the boundary: one round trip to the
   engine, after which all lanes are read. It is valid if no numbered command has started or woken meanwhile.
4. A snapshot ends an entry between two cuts only if no command may span that offset (snapshot/fork_job.py).
   The size limit of an entry may end one anywhere. The commands that may span its end are then recorded as in
   doubt, and get their replies recorded with a later entry.
5. A command whose lane is lost is recorded as in doubt once a later probe is answered. Until then it counts
   as blocked. If the engine has died, its effects therefore never reach the log, and it can be sent again.

A record is the connection's key, the command's number, and the reply's size or a `Marker`, followed by the
reply. Records that exceed one RECORD entry fill several, and all but the last begin with `CONTINUED`.
cluster/native/c/ledger.c is the C counterpart.
"""

import struct
from collections import deque
from collections.abc import Iterator
from enum import IntEnum
from itertools import takewhile
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.errors import Executed
from azimuth.cluster.types import Offset

TAG: Final = "completions"  # of the RECORD entries
SESSION_KEY_BYTES: Final = 16
RECORDED_REPLY_BYTES_MAX: Final = 512 << 10  # a larger reply to a read is not recorded, as it can run again
UNLOGGED_BYTES_MAX: Final = 8 << 20  # neither is a reply to a read while this much waits for the next entry
# The replies to writes are all recorded, because a popped element is in no other place than its reply. They
# wait for their commit too, so the clients' memory budget limits them. There are two exceptions.
WRITE_REPLY_BYTES_MAX: Final = 70 << 20  # a larger one does not fit into an entry (batcher.py)
IDLE_WRITE_BYTES_MAX: Final = 16 << 20  # of those without effects, which are delivered without a commit
PART_BYTES_TARGET: Final = 16 << 20  # of one RECORD entry
SPLIT_VERSION: Final = 8  # the first that reads `CONTINUED` and `MAY_PUBLISH`
MAY_PUBLISH: Final = 1 << 63  # is added to the number of a command whose reply must wait for the relay
SHORT_REPLY_BYTES: Final = 256  # a reply of at most this size is always recorded
REPLY_LOST: Final = Executed("The command ran, but its reply was too large to keep. Do not repeat it").resp()
_HEAD: Final = struct.Struct("<16sQi")
_SIZE_MAX: Final = (1 << 31) - 1  # in `_HEAD`


class Marker(IntEnum):
    """What a record says instead of a reply."""

    IN_DOUBT = -1
    WAITING = -2  # the command is still blocked, so there is no earlier record of it


class Hold(IntEnum):
    """The commands that a primary's lanes do not send, because a snapshot is starting."""

    NONE = 0
    NUMBERED = 1
    ALL = 2


class CommandId(NamedTuple):
    """The name of a numbered command."""

    key: bytes  # of its connection
    number: int


def recordable_bytes(waiting_bytes: int, write_bytes_max: int) -> int:
    """Return the size of the largest reply that is kept for its record while `waiting_bytes` of others wait.
    `write_bytes_max` limits them all together if its command may write, and is 0 otherwise."""
    for_read = min(RECORDED_REPLY_BYTES_MAX, UNLOGGED_BYTES_MAX - waiting_bytes)
    return max(SHORT_REPLY_BYTES, for_read, write_bytes_max - waiting_bytes)


def shortened_reply(reply: bytes) -> bytes:
    """Return what is recorded instead of a reply that is too large. An error keeps its code, because that may
    mean that the command has not run."""
    return reply[: SHORT_REPLY_BYTES - 2] + b"\r\n" if reply[:1] == b"-" else REPLY_LOST


def encode_record(command: CommandId, outcome: bytes | Marker) -> bytes:
    if isinstance(outcome, Marker):
        return _HEAD.pack(*command, outcome)
    return _HEAD.pack(*command, len(outcome)) + outcome


CONTINUED: Final = encode_record(CommandId(bytes(SESSION_KEY_BYTES), 0), Marker.WAITING)


def split_records(body: bytes, *, may_split: bool) -> Iterator[bytes]:
    """Yield the bodies of the RECORD entries for a sequence of records. Without `may_split` there is only
    one, and the replies that do not fit are shortened."""
    if len(body) <= PART_BYTES_TARGET:
        yield body
        return
    part, size = list[bytes](), 0
    for command, outcome in decode_records(body):
        bytes_max = recordable_bytes(0 if may_split else size, WRITE_REPLY_BYTES_MAX)
        if isinstance(outcome, bytes) and len(outcome) > bytes_max:
            record = encode_record(command, shortened_reply(outcome))
        else:
            record = encode_record(command, outcome)
        if may_split and part and size + len(record) > PART_BYTES_TARGET:
            yield b"".join([CONTINUED, *part])
            part, size = [], 0
        part.append(record)
        size += len(record)
    yield b"".join(part)


def decode_records(body: bytes) -> Iterator[tuple[CommandId, bytes | Marker]]:
    """Yield the commands in a sequence of completion records, each with its reply or marker."""
    at = 0
    while at < len(body):
        key, number, size = _HEAD.unpack_from(body, at)
        at += _HEAD.size + max(size, 0)
        yield CommandId(key, number), Marker(size) if size < 0 else body[at - size : at]


def validate_records(body: bytes) -> None:
    """Raise ValueError or struct.error unless `body` is a sequence of whole completion records."""
    at = 0
    while at < len(body):
        size = _HEAD.unpack_from(body, at)[2]
        at += _HEAD.size + max(size, 0)
        if size < Marker.WAITING or at > len(body):
            raise ValueError("a completion record has an impossible size")


class Ledger(Protocol):
    """The interface of `PythonLedger`, which documents it, and of its counterpart in C."""

    @property
    def cut(self) -> Offset: ...
    @property
    def unlogged_bytes(self) -> int: ...
    @property
    def has_running(self) -> bool: ...
    @property
    def hold(self) -> Hold: ...
    def set_hold(self, hold: Hold, /) -> None: ...
    def may_span(self, offset: Offset, /) -> bool: ...
    def reset(self, offset: Offset, /) -> None: ...
    def on_boundary(self, offset: Offset, /) -> Offset: ...
    def maybe_start(self, running: int, blocked: int, held_until: int, /) -> int: ...
    def start(self, running: int, blocked: int, /) -> None: ...
    def wake(self) -> None: ...
    def finish(
        self, command: CommandId, outcome: bytes | Marker | None, end: Offset, writes: bool, /
    ) -> None: ...
    def add_marker(self, command: CommandId, marker: Marker, /) -> None: ...
    def maybe_begin_probe(self) -> bool: ...
    def end_probe(self, is_answered: bool, /) -> None: ...
    def watch(self) -> None: ...
    def take_records(self, end: Offset, /) -> bytes: ...
    def peek_records(self) -> bytes: ...
    def has_unfinished_in_c(self, key: bytes, /) -> bool: ...
    def record_waiting_in_c(self) -> None: ...


class _Record(NamedTuple):
    command: CommandId
    begin: Offset  # the command's effects lie between `begin` and `end`
    end: Offset
    encoded: bytes


class PythonLedger:
    """The ledger of a node without a native path."""

    def __init__(self) -> None:
        self.cut = Offset(0)  # the newest offset at which an entry may end
        self.unlogged_bytes = 0
        self._boundary = Offset(0)
        self._cuts = 0  # how often `cut` has advanced, or held lanes were released
        self._running = self._blocked = 0
        self.hold = Hold.NONE
        self._is_probing = False
        self._probed = Offset(0)  # the boundary that the probe confirms; 0 if it has become invalid
        self._records: deque[_Record] = deque()
        self._lost: list[CommandId] = []  # in doubt, if the engine is still alive
        self._lost_before_probe = 0  # how many of them

    @property
    def has_running(self) -> bool:
        return self._running > 0

    def set_hold(self, hold: Hold) -> None:
        """Choose the commands that all lanes hold from now on."""
        self._cuts += hold < self.hold
        self.hold = hold

    def may_span(self, offset: Offset) -> bool:
        """Return whether the effects of a finished command may lie on either side of `offset`."""
        return any(record.begin < offset < record.end for record in self._records)

    def reset(self, offset: Offset) -> None:
        """Drop all records and continue at `offset`, such as where a promoted engine's stream begins."""
        self._blocked -= len(self._lost)
        self._lost, self._lost_before_probe = [], 0
        self.cut = self._boundary = offset
        self._probed = Offset(0)
        self._records.clear()
        self.unlogged_bytes = 0

    def on_boundary(self, offset: Offset) -> Offset:
        """Record that a command ends at `offset`, and return the newest cut."""
        self._boundary = max(self._boundary, offset)
        if not (self._running or self._blocked):
            self._cut_at(self._boundary)
        return self.cut

    def _cut_at(self, offset: Offset) -> None:
        if offset > self.cut:
            self.cut = offset
            self._cuts += 1

    def maybe_start(self, running: int, blocked: int, held_until: int) -> int:
        """Count a lane's next numbered commands as started and return 0, if the lane may send them now.
        Otherwise return the value of `held_until` for the next attempt. It is 0 for the first."""
        if self.hold:
            return self._cuts + 1
        if self._boundary > self.cut and not 0 < held_until <= self._cuts:
            return self._cuts + 1
        self.start(running, blocked)
        return 0

    def start(self, running: int, blocked: int) -> None:
        """Count numbered commands as started, even if a boundary waits for a cut."""
        self._running += running
        self._blocked += blocked
        self._probed = Offset(0)

    def wake(self) -> None:
        """Count a blocked command as running."""
        self._blocked -= 1
        self._running += 1
        self._probed = Offset(0)

    def finish(
        self, command: CommandId, outcome: bytes | Marker | None, end: Offset, writes: bool = False
    ) -> None:
        """End a running command. `outcome` is its reply if it has ended at or before the offset `end`,
        None if it was not executed, and IN_DOUBT if its reply is lost."""
        if isinstance(outcome, Marker):
            self._lost.append(command)
            self._blocked += 1
        elif outcome is not None:
            bytes_max = _SIZE_MAX if end > self.cut else IDLE_WRITE_BYTES_MAX
            if len(outcome) > recordable_bytes(self.unlogged_bytes, bytes_max if writes else 0):
                outcome = shortened_reply(outcome)
            self._add(_Record(command, self.cut, end, encode_record(command, outcome)))
        self._running -= 1
        self.on_boundary(end)

    def add_marker(self, command: CommandId, marker: Marker) -> None:
        self._add(_Record(command, self.cut, self.cut, encode_record(command, marker)))

    def _add(self, record: _Record) -> None:
        self._records.append(record)
        self.unlogged_bytes += len(record.encoded)

    def maybe_begin_probe(self) -> bool:
        """Return whether the caller must send a probe now, and then call `end_probe`."""
        if (self._boundary == self.cut and not self._lost) or self._running or self._is_probing:
            return False
        self._lost_before_probe = len(self._lost)
        self._is_probing, self._probed = True, self._boundary
        return True

    def end_probe(self, is_answered: bool) -> None:
        """End the probe. If it `is_answered`, Python's lanes must have been read since."""
        if is_answered:
            for command in self._lost[: self._lost_before_probe]:
                self.add_marker(command, Marker.IN_DOUBT)
            del self._lost[: self._lost_before_probe]
            self._blocked -= self._lost_before_probe
            self._cut_at(self._probed)
        self._is_probing, self._probed = False, Offset(0)

    def watch(self) -> None:
        """Ask for a wakeup at the next cut, if a boundary waits for one. Only C makes cuts unnoticed."""

    def take_records(self, end: Offset) -> bytes:
        """Return the records that must precede an entry that ends at the offset `end`, and remove those that
        are final. From the first command that may span `end`, all stay, so that they keep their order."""
        records, taken = self._records, []
        while records and records[0].end <= end:
            taken.append(records.popleft().encoded)
            self.unlogged_bytes -= len(taken[-1])
        for record in takewhile(lambda one: one.begin < end or one.end <= end, records):
            is_marker = len(record.encoded) == _HEAD.size
            taken.append(record.encoded if is_marker else encode_record(record.command, Marker.IN_DOUBT))
        return b"".join(taken)

    def peek_records(self) -> bytes:
        """Return all records that are not in the log yet."""
        lost = (encode_record(command, Marker.IN_DOUBT) for command in self._lost)
        return b"".join([*(record.encoded for record in self._records), *lost])

    def has_unfinished_in_c(self, key: bytes) -> bool:
        """Return whether a command of the connection with `key` may still run on a lane of the native
        path."""
        return False

    def record_waiting_in_c(self) -> None:
        """Add a marker for each numbered command that is blocked on a lane of the native path."""
