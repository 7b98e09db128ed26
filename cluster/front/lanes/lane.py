"""A lane: a connection to the engine that carries clients' commands and returns each raw reply to its client.

Sessions without special state share one lane per protocol version, user and database. A session with a WATCH
or a blocking command has a dedicated lane. A lane never decodes replies: it counts them and passes their
bytes on. A huge reply is read in steps, and the event loop runs between them (work_budget.py).

* A **gated** lane (primary) sends `ROLE` on the same connection after every batch, and in the middle of a
  large one. The offset in the reply covers everything before it, and is a command boundary. The batch then
  waits in the gate for that offset.
* An **ungated** lane (replica, which holds only committed data) delivers replies as they arrive.

A batch is everything submitted between two flushes. A flush happens at the end of an event loop iteration,
but not before the engine has answered the previous batch. The fixed cost of a batch (a write, a wake-up of
the engine, ROLE, the tap) is thus shared by all commands that arrived meanwhile.
"""

import re
from collections import Counter, deque
from collections.abc import Callable, Sequence
from functools import partial
from itertools import takewhile
from typing import Final, Protocol

from azimuth.cluster.engine.protocol import DetachableLane, OpensLanes, PausableLane
from azimuth.cluster.front.clients.client_errors import ErrorOwner
from azimuth.cluster.front.clients.memory_meter import (
    DISCARDED,
    GROWTH_BYTES_MIN,
    LargeReplies,
    MemoryMeter,
    meter_of,
)
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.forwarding.protocol import OtherNode
from azimuth.cluster.front.lanes.lane_completions import LaneCompletions
from azimuth.cluster.front.lanes.reply_frames import ReplyFrames
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command
from azimuth.cluster.types import Offset

HOLDS_SHARED_STATE = True


class Receiver(Protocol):
    """A recipient of the engine's replies: a client session, or a wrapper around one."""

    def deliver(self, data: bytes, count: int) -> None:
        """Accept `count` replies, concatenated in order and ready to be sent."""
        ...


class Blocking(Receiver, Protocol):
    @property
    def only_blocks(self) -> bool:
        """Whether the only command in flight is one that may block indefinitely."""
        ...


class LoneRead:
    """A reply recipient for a single-key read that may skip the wait for a commit.

    Replies normally wait until all earlier writes are committed. This reply is sent at once if its key has no
    uncommitted changes and the leader lease is valid. The client must have no other command in flight,
    because the reply could overtake it.
    """

    __slots__ = ("key", "receiver")

    def __init__(self, receiver: Receiver, key: bytes) -> None:
        self.receiver = receiver
        self.key = key

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(data, count)


class ReplyTo:
    """A receiver that passes one reply to a callback."""

    __slots__ = ("_on_reply", "client")

    def __init__(self, on_reply: Callable[[bytes], None], client: ErrorOwner | None = None) -> None:
        """Wrap `on_reply`. If it works for one `client`, a bug in handling the reply closes only that
        client's connection."""
        self._on_reply = on_reply
        self.client = client

    def deliver(self, data: bytes, count: int) -> None:
        self._on_reply(data)


class ScriptReply:
    """A reply recipient for a Lua script, which also reports the replication offsets before and after the
    script.

    The node uses that range to find the script that wrote to another shard's keys. By default the range may
    cover several scripts of one batch. If `apart` is set, it covers only this script.
    """

    __slots__ = ("_on_executed", "apart", "receiver", "refusal")

    def __init__(
        self,
        receiver: Receiver,
        on_executed: Callable[[ScriptReply, Offset, Offset], None],
        *,
        apart: bool,
    ) -> None:
        self.receiver = receiver
        self.apart = apart
        self.refusal = b""  # if set, delivered instead of the reply
        self._on_executed = on_executed

    def executed(self, begin: Offset, end: Offset) -> None:
        self._on_executed(self, begin, end)

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(self.refusal or data, count)


class Publisher:
    """A reply recipient for a command that may publish a message (see `ClientLane.as_publisher`)."""

    __slots__ = ("receiver",)

    def __init__(self, receiver: Receiver) -> None:
        self.receiver = receiver

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(data, count)


class ShowsNoData:
    """A reply recipient for a command that reveals no stored data, such as FUNCTION STATS. Such a reply need
    not wait for a commit, so it can be sent even while a script blocks the engine."""

    __slots__ = ("receiver",)

    def __init__(self, receiver: Receiver) -> None:
        self.receiver = receiver

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(data, count)


class Queued:
    """A recipient for the engine's replies to MULTI and the queued commands. It keeps the first error and
    drops all other replies."""

    __slots__ = ("refusal",)

    def __init__(self) -> None:
        self.refusal = b""

    def deliver(self, data: bytes, count: int) -> None:
        refused = data.find(b"-") if not self.refusal else -1
        if refused >= 0:
            self.refusal = data[refused : data.index(b"\r\n", refused) + 2]


class GateLike(Protocol):
    @property
    def committed(self) -> Offset: ...
    @property
    def tapped(self) -> Offset: ...
    def shows_committed(self, key: bytes, offset: Offset) -> bool: ...
    def submit(self, offset: Offset, deliver: Callable[[], None], size: int = 0) -> None: ...


class Sequencer(Protocol):
    """The part of a forwarder that decides when a lane's commands are sent (forwarder/connection.py)."""

    def take_output(self) -> list[bytes]:
        """Return the encoded commands to send now."""
        ...

    def on_reply(self, reply: bytes, *, is_for_login: bool) -> Sequence[bytes]:
        """Take one reply, and return the replies to match to the oldest commands now."""
        ...


class _Marker:
    """A placeholder in the queue of expected engine replies. It stands for the reply to one of the node's own
    commands, such as ROLE or AUTH."""


_ROLE: Final = _Marker()  # the reply to the lane's ROLE
_SKIP: Final = _Marker()  # a reply that is discarded, such as that to HELLO 3
_AUTH: Final = _Marker()  # the reply to AUTH; no client command is sent before it
_SELECT: Final = _Marker()  # the reply to SELECT; nothing else is sent before it
_ID: Final = _Marker()  # the reply to CLIENT ID


class _Local:
    """A reply that the node produced without the engine. It is queued together with the engine's replies, so
    that the client receives all replies in order."""

    __slots__ = ("data", "receiver")

    def __init__(self, receiver: Receiver, data: bytes) -> None:
        self.receiver = receiver
        self.data = data

    def deliver(self, data: bytes, count: int) -> None:
        self.receiver.deliver(data, count)


SLOW_US = 5_000  # threshold for a slow batch: half of SLOWLOG's default
SILENT_US = 100_000  # an engine that is silent this long may be running a long script
STEP_BYTES = 32 << 10  # how much of the engine's output is parsed at a time
STEP_WORK = 1_000
UNREAD_PIECES_MAX = 32  # of up to 256 kB; then the connection is not read until they are parsed
BATCH_BYTES_MAX = 1 << 20
BATCH_COMMANDS_MAX = 64  # so that a client that reads too slowly is noticed before the engine has sent it all
_PUSH: Final = ord(">")
_Reply = tuple[Receiver, bytes, int]  # the last item is 1 for a reply, and 0 for a push message
# Errors of an engine that is busy with a script, or has no script to kill: nothing was executed. The error
# code alone is not enough, since RESTORE returns BUSYKEY and a script that has written may itself return
# BUSY.
_NOT_EXECUTED: Final = re.compile(
    rb"(?:-(?:BUSY \w+ is busy running a |UNKILLABLE (?:Sorry the|The busy) script |NOTBUSY No scripts in "
    rb"|EXECABORT Transaction discarded )[^\r]*\r\n)+"
)


def role_offset(reply: bytes) -> Offset | None:
    """Return the replication offset in a primary's reply to ROLE, or None for any other reply."""
    if not reply.startswith(b"*3\r\n$6\r\nmaster\r\n:"):
        return None
    return Offset(int(reply[17 : reply.index(b"\r\n", 17)]))


class ClientLane:
    """A connection to the engine that sends clients' commands in batches and delivers the replies in order.

    On a primary, each batch ends with ROLE, which returns the engine's replication offset. The replies then
    wait in the queue `gate` until that offset is committed.

    * `on_boundary` receives every offset that ROLE returns.
    * `on_role_refused` is called if ROLE returned no offset, or the initial SELECT was rejected. The caller
      must then call `ask_role` after a delay.
    * `on_lost` is called when the connection is lost.
    * `user` is logged in on the connection, so the engine applies that user's ACL. None is the node itself,
      which has all permissions.
    * `database` is selected first. A submitted SELECT changes it for all later commands.
    * With `learns_id`, the connection fetches its `client_id`, which CLIENT UNBLOCK needs.
    * `turns` limits the work done for all clients in one iteration of the event loop.
    * `on_slow` receives the commands of a batch that took `slow_us` or longer.
    * `frames` delimits the replies that the engine may send as invalid RESP.
    * `completions` follows the numbered commands. Only a gated lane has it.
    * `sequencer` supplies the bytes to send, and sees each reply first. Only a forwarder's lane has it.
    """

    def __init__(
        self,
        *,
        engine: OpensLanes,
        protocol: int,
        gate: GateLike | None,
        on_boundary: Callable[[Offset], None],
        on_lost: Callable[[], None],
        call_soon: Callable[[Callable[[], None]], None],
        on_role_refused: Callable[[ClientLane], None] = lambda lane: None,
        user: str | None = None,
        database: int = 0,
        learns_id: bool = False,
        turns: Turns | None = None,
        on_slow: Callable[[list[tuple[Receiver, bytes]]], None] = lambda commands: None,
        now_us: Callable[[], int] = lambda: 0,
        slow_us: Callable[[], int] = lambda: SLOW_US,
        frames: ReplyFrames | None = None,
        completions: LaneCompletions | None = None,
        sequencer: Sequencer | None = None,
    ) -> None:
        self._sequencer = sequencer
        self.completions = completions
        self._frames = frames
        self._frames_gathered = 0  # how many of them are not sent yet
        self._turns = turns or Turns(call_soon, expect=lambda size: None)
        self._on_role_refused = on_role_refused
        self._gate = gate
        self._on_boundary = on_boundary
        self._call_soon = call_soon
        self._pending: deque[Receiver | _Local | _Marker] = deque()
        self._out: list[bytes] = []
        self._on_slow, self._now_us, self._slow_us = on_slow, now_us, slow_us
        self._submitted: list[tuple[Receiver, bytes]] = []  # commands submitted since the last flush
        self._sent: list[tuple[Receiver, bytes]] = []  # flushed commands, kept for `on_slow`
        self._sent_us = 0
        self.submitted_count = 0  # of the clients' commands and transactions
        self.on_activity: Callable[[], None] | None = None  # called when a batch is sent or answered
        self._on_sent: list[Callable[[], None]] = []
        self._is_connected = False  # the engine has accepted the connection, and answered on it
        self._replies: list[_Reply] = []  # replies of the batch whose ROLE has not been answered yet
        # A batch that was answered before its effects arrived
        self._early: tuple[list[_Reply], Offset] | None = None
        self._undelivered: deque[Offset] = deque()  # the start offset of each answered, undelivered batch
        self._after_relay: Callable[[Offset, Callable[[], None]], None] | None = None
        self._held: Counter[object] = Counter()  # for each client, its batches that wait for the relay
        self._splitter = ReplySplitter()
        self._large_replies = LargeReplies(self._splitter)
        self._is_paused = False
        self._owner_memory: MemoryMeter | None = None  # of the only client of the lane, if that is known
        self._unread: deque[bytes] = deque()  # pieces that the splitter has not been given yet
        self._scheduled = False
        self._out_bytes = self._out_commands = 0  # since the last ROLE in `_out`
        self._gathered = 0  # at most this many items at the end of `_pending` are not sent yet
        self._has_script = self._has_transaction = False  # since the last ROLE in `_out`
        self._ends_apart = False  # the last script needs a boundary after it
        self._last_offset = Offset(0)  # from the last reply to ROLE
        self._roles_out = 0  # the number of ROLE commands in `_out`
        self._roles_pending = 0  # sent and not answered
        self._unselected = False  # the engine rejected SELECT, which must be sent again
        self.closed = self._is_abandoned = False
        self._on_lost = on_lost
        self._lane = engine.open_lane(self.on_data, self._on_disconnected)
        self.client_id = 0  # 0 until the engine has reported it
        self._database = database
        self._greeting: list[tuple[_Marker, bytes]] = []
        if learns_id:
            self._greeting.append((_ID, b"*2\r\n$6\r\nCLIENT\r\n$2\r\nID\r\n"))
        if user is not None:
            self._greeting.append((_AUTH, encode_command([b"AUTH", user.encode(), b""])))
        if protocol == 3:
            self._greeting.append((_SKIP, b"*2\r\n$5\r\nHELLO\r\n$1\r\n3\r\n"))
        if database:
            self._select()
        else:
            self._greet()

    @property
    def asking(self) -> bool:
        """Whether a ROLE command, which fetches the engine's replication offset, is scheduled or awaits its
        reply."""
        return self._roles_pending > 0 or self._scheduled

    def waits_since(self, then_us: int) -> bool:
        """Return whether a batch that was sent at or before `then_us` is still unanswered."""
        return self._roles_pending > 0 and 0 < self._sent_us <= then_us

    @property
    def has_waiting_requests(self) -> bool:
        """Whether a router's lane holds back requests, for example until it has a connection for them."""
        return False

    @property
    def has_sent_all(self) -> bool:
        """Whether all queued commands have been written to a connection that the other side reads."""
        return self.closed or (self._is_connected and not self._gathered)

    def when_sent(self, callback: Callable[[], None]) -> None:
        """Call `callback` as soon as the lane `has_sent_all`."""
        self._on_sent.append(callback)
        self._report_sent()

    def _report_sent(self) -> None:
        if self._on_sent and self.has_sent_all:
            callbacks, self._on_sent = self._on_sent, []
            for callback in callbacks:
                callback()

    def unanswered_since(self, submitted_count: int) -> list[bytes]:
        """Return the clients' commands that may be unanswered, of those that were queued after the lane had
        this `submitted_count`."""
        count = min(self.submitted_count - submitted_count, len(self._pending))
        return [raw for _, raw in (self._sent + self._submitted)[-count:]] if count else []

    @property
    def other_node(self) -> OtherNode | None:
        """The node to which the lane leads, or None if it leads to the local engine or to several nodes."""
        return None

    @property
    def busy(self) -> bool:
        """Whether this engine connection still has commands to finish. A command is finished once its reply
        has arrived and has been delivered or queued to wait for a commit."""
        return bool(self._pending) or self._early is not None

    @property
    def is_idle(self) -> bool:
        """Whether all replies have been delivered, so that closing the connection would lose nothing."""
        return not (self.busy or self._replies or self._undelivered or self._held)

    def began_at_or_after(self, offset: Offset) -> bool:
        """Return whether all pending commands certainly started at or after the replication offset `offset`.
        A command is pending until its reply is delivered to the client."""
        begin = self._undelivered[0] if self._undelivered else self._last_offset
        return self._gate is not None and begin >= offset and not self._held

    def as_publisher(
        self, receiver: Receiver, after_relay: Callable[[Offset, Callable[[], None]], None]
    ) -> Publisher:
        """Wrap `receiver`, so that its reply passes `after_relay` behind the gate. Only the later replies of
        the same client wait with it. `after_relay` must call its callbacks in order."""
        self._after_relay = after_relay
        return Publisher(receiver)

    def submit(self, receiver: Receiver, raw: bytes) -> None:
        """Queue one command, encoded as strict RESP. Its reply will be delivered to `receiver`."""
        self._set_apart(receiver)
        self._submit(receiver, raw)

    def _set_apart(self, receiver: Receiver) -> None:
        """Queue a ROLE command if one is needed to locate a script's writes in the replication stream.

        Called before each command is queued. ROLE returns the current replication offset. The scripts of a
        batch normally share one ROLE, which precedes the first script. If `receiver.apart` is set, the script
        gets its own ROLE on each side.
        """
        if isinstance(receiver, ScriptReply):
            if receiver.apart or not self._has_script:
                self._add_role()
            self._has_script, self._ends_apart = True, receiver.apart
        elif self._ends_apart:
            self._add_role()

    def _submit(self, receiver: Receiver, raw: bytes, replies: int = 1) -> None:
        self._pending.append(receiver)
        self._gathered += 1
        self._submitted.append((receiver, raw))
        self.submitted_count += 1
        if self._frames is not None and (enclosed := self._frames.enclose(raw, replies)) is not raw:
            raw = enclosed
            self._frames_gathered += 1
        self._out.append(raw)
        self._out_bytes += len(raw)
        self._out_commands += 1
        if self._out_bytes > BATCH_BYTES_MAX or self._out_commands >= BATCH_COMMANDS_MAX:
            self._add_role()  # a boundary inside the batch: a log entry can end only at one
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self.flush)

    def submit_block(
        self, receiver: Receiver, raw: bytes, skipped: int, queued: Queued | None = None
    ) -> None:
        """Queue several commands to be sent together, such as MULTI … EXEC. Only the last reply goes to
        `receiver`. `skipped` is the number of earlier replies, which go to `queued` or are discarded."""
        self._set_apart(receiver)
        if queued is not None and not (self._has_script or self._has_transaction):
            self._add_role()  # as before a script, for `began_at_or_after`
            self._has_transaction = True
        self._pending.extend([queued or _SKIP] * skipped)
        self._gathered += skipped
        self._submit(receiver, raw, skipped + 1)

    def expect_reply(self, size: int) -> None:
        """Count a reply of `size` bytes like a command of that size, because it waits for the next ROLE."""
        self._out_bytes += size

    def submit_and_discard(self, raw: bytes) -> None:
        """Queue one command and discard its reply."""
        self._pending.append(_SKIP)
        self._gathered += 1
        self._out.append(raw)
        self._wake()

    def set_protocol(self, protocol: int) -> None:
        """Switch the connection to another RESP version. No client command may be in flight."""
        self.submit_and_discard(encode_command([b"HELLO", b"%d" % protocol]))

    def follow_record(self) -> bool:
        """Bring the connections of a lane to several shards into agreement with its client's record
        (record_copy.py), and return whether all agree. Any other lane has nothing to do."""
        return True

    def submit_local(self, receiver: Receiver, data: bytes) -> None:
        """Queue a reply that the node produced without the engine. It is delivered after the replies to
        earlier commands."""
        self._pending.append(_Local(receiver, data))
        self._gathered += 1
        self._wake()

    def log_in(self, user: bytes, password: bytes) -> None:
        """Switch the connection's user, ahead of the commands that are not sent yet. Those are held back
        until the login has succeeded; if it fails, the lane is lost. The caller must ensure that the lane has
        already answered a command, so that its greeting is complete."""
        self._pending.insert(len(self._pending) - self._gathered, _AUTH)
        self._roles_pending += 1
        self._lane.write(encode_command([b"AUTH", user, password]))

    def ask_role(self) -> None:
        """Schedule a ROLE command to fetch the engine's replication offset.

        The engine also writes without a client command, for example when keys expire. The offset shows where
        those writes end in the replication stream, so that a Raft log entry can end there.
        """
        self._wake()

    def _wake(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            self._call_soon(self.flush)

    def flush(self) -> None:
        """Send the queued commands to the engine as one batch. On a primary, the batch ends with ROLE, which
        fetches the replication offset. Does nothing while the previous batch is unanswered; the commands then
        stay queued."""
        if self.closed or self._is_abandoned:
            return
        if self._unselected:
            self._select()
        if self._roles_pending:
            return  # `_scheduled` stays set, so the reply to ROLE triggers the flush
        if self.completions is not None and not self.completions.maybe_start(self.flush):
            return
        self._scheduled = False
        out = self._out
        self._add_role()
        self._gathered = self._frames_gathered = 0
        self._roles_pending, self._roles_out = self._roles_out, 0
        if out and not self._sent:  # without a gate, several batches can be in flight
            self._sent_us = self._now_us()
        self._sent, self._submitted = self._sent[-BATCH_COMMANDS_MAX:] + self._submitted, []
        self._out = []
        self._write(out if self._sequencer is None else self._sequencer.take_output())
        self._report_sent()
        if self._pending and isinstance(self._pending[0], _Local):
            self.on_data(b"")  # no engine reply precedes it

    def _write(self, out: list[bytes]) -> None:
        if out:
            self._turns.expect(sum(map(len, out)))
            if self.on_activity is not None:
                self.on_activity()
            self._lane.write(b"".join(out))

    def _add_role(self) -> None:
        self._has_script = self._has_transaction = self._ends_apart = False
        self._out_bytes = self._out_commands = 0
        if self._gate is not None:
            self._out.append(b"*1\r\n$4\r\nROLE\r\n")
            self._pending.append(_ROLE)
            self._gathered += 1
            self._roles_out += 1

    def refuse_gathered(self, refusal: bytes) -> None:
        """Reject all queued commands that have not been sent to the engine, with the error `refusal`. This
        keeps them from waiting while a long-running script blocks the engine. If the last batch has been
        unanswered for `SILENT_US`, also reject its single-key reads."""
        if self.waits_since(self._now_us() - SILENT_US):
            self._refuse_sent_reads(refusal)
        is_held = self.completions is not None and self.completions.is_held
        if self._gate is None or not (self._roles_pending or self._unselected or is_held) or self.closed:
            return
        if self.completions:
            self.completions.drop_unsent()
        gathered = [self._pending.pop() for _ in range(min(self._gathered, len(self._pending)))]
        self._out.clear()
        self._submitted.clear()
        if self._frames is not None:
            self._frames.cancel_newest(self._frames_gathered)
        self._gathered = self._frames_gathered = self._out_bytes = self._out_commands = self._roles_out = 0
        self._has_script = self._has_transaction = self._ends_apart = False
        early = [] if self._early is None else self._early[0]
        receivers = [*self._pending, *(reply[0] for reply in (*early, *self._replies))]
        awaiting = {client_of(receiver) for receiver in receivers}
        refused: list[_Reply] = []
        for item in reversed(gathered):
            if isinstance(item, _Marker):
                continue
            receiver, data = (item.receiver, item.data) if isinstance(item, _Local) else (item, refusal)
            if client_of(receiver) in awaiting:  # keep this client's replies in order
                self.submit_local(receiver, data)
            else:
                refused.append((receiver, data, 1))
        self._take_early()
        self._undelivered.append(self._last_offset)
        self._hand_over(self._gate, refused, self._gate.committed)
        self._report_sent()

    def _refuse_sent_reads(self, refusal: bytes) -> None:
        """Answer each `LoneRead` that has been sent with `refusal`, and discard its reply later. The engine
        reads nothing from the connection of a running script, so it cannot refuse these reads itself."""
        refused: list[_Reply] = []
        first = 1 if self._splitter.buffered else 0  # a part of that reply has arrived
        for at, item in list(enumerate(self._pending))[first : len(self._pending) - self._gathered]:
            if isinstance(item, LoneRead):
                self._pending[at] = _SKIP
                refused.append((item, refusal, 1))
        _deliver(refused)

    def abandon(self) -> None:
        """Close the lane once the commands that it has sent are answered, so that later commands still wait
        for them, and the writes of scripts are checked. It sends no further command, and must not block."""
        if not self._roles_pending:
            self.close()
            return
        self._is_abandoned, self._on_lost = True, self.close
        completions, self.completions = self.completions, None
        if completions:
            completions.close()

    def _on_disconnected(self) -> None:
        self._on_lost()

    def close(self) -> None:
        self.closed = True
        self._pending.clear()
        self._replies = []
        self._early = None
        self._out.clear()
        self._count_unread(-sum(map(len, self._unread)))
        self._unread.clear()
        self._splitter.discard_scanned()  # only the garbage collector frees a closed lane
        self._sent, self._submitted = [], []
        self._lane.close()
        if self.completions:
            self.completions.close()
        if self._on_sent:
            self._call_soon(self._report_sent)

    @property
    def can_detach(self) -> bool:
        """Whether the connection can move to the native path: it is idle, also in the middle of no reply."""
        if self.closed or self.asking or not self.is_idle or self._unread or self._splitter.buffered:
            return False
        return isinstance(self._lane, DetachableLane) and self._lane.is_connected

    def detach(self) -> int:
        """Close this lane but not its connection, and return the connection's descriptor or -1."""
        assert isinstance(self._lane, DetachableLane), "`can_detach` was checked"
        self.closed = True
        return self._lane.detach()

    def resume(self, unanswered: int, unread: bytes) -> None:
        """Continue a connection that the native path has used. The replies to `unanswered` commands are
        discarded. `unread` is what the native path has received and not handled."""
        self._pending.extend([_SKIP] * unanswered)
        self._is_connected = True
        if unread:
            self.on_data(unread)

    def on_data(self, data: bytes) -> None:
        """Process bytes from the engine, which may end anywhere inside a reply. A small piece is parsed at
        once. A large one is parsed in steps, over later iterations of the event loop."""
        if self.closed:
            return
        if data and not self._is_connected:
            self._is_connected = True
            self._report_sent()
        if not self._unread and len(data) <= STEP_BYTES and not self._must_await_memory:
            self._read_step(data)
            return
        if self.completions and (self._unread or len(data) > STEP_BYTES):
            self.completions.on_reply_begun(None)  # no reply before that of a blocking command is so large
        if not self._unread:
            self._turns.wait(self)
        self._unread.append(data)
        self._turns.expect(len(self._unread) * len(data))  # an estimate: the loop reads faster than the lane
        self._count_unread(len(data))
        # There can be a lane for each client, so those read ahead only one piece.
        if len(self._unread) >= UNREAD_PIECES_MAX or self._owner_memory is not None:
            self._set_paused(True)

    def _count_unread(self, size: int) -> None:
        if (memory := self._owner_memory) is not None:
            memory.unparsed_bytes += size
            memory.add(max(0, size))

    @property
    def _must_await_memory(self) -> bool:
        """Whether the memory budget is full, and the lane is in the middle of a large reply."""
        large = self._large_replies
        return large.is_in_progress and large.flow is not None and large.flow.is_full

    def _set_paused(self, is_paused: bool) -> None:
        if is_paused != self._is_paused and isinstance(self._lane, PausableLane):
            self._lane.set_reading(not is_paused)
        self._is_paused = is_paused

    def take_turn(self) -> None:
        if self.closed:
            return
        if self._must_await_memory:
            assert self._large_replies.flow is not None
            self._large_replies.flow.paused_lanes.append(lambda: self._turns.wait(self))
            self._set_paused(True)
            return
        data = self._unread.popleft()
        if len(data) > STEP_BYTES:
            self._unread.appendleft(data[STEP_BYTES:])
            data = data[:STEP_BYTES]
        self._count_unread(-len(data))
        self._turns.spend(STEP_WORK)
        if self._unread:
            self._turns.wait(self)
        elif self._is_paused:
            self._set_paused(False)
        self._read_step(data)

    def _read_step(self, data: bytes) -> None:
        self._turns.expect(self._splitter.buffered)
        self._take_local()
        large = self._large_replies
        try:
            complete = self._splitter.feed(data if self._frames is None else self._frames.feed(data))
        except ValueError:  # for example the rest of an error that has a line break
            self._on_unexpected_data()
            return
        for reply in complete:
            is_large = large.is_in_progress or len(reply) >= GROWTH_BYTES_MIN
            whole = large.on_complete(self._next_client, reply, self._recordable_bytes) if is_large else reply
            if self._sequencer is None:
                self._take_reply(whole)
            else:
                for ready in self._sequencer.on_reply(whole, is_for_login=self._awaits_login):
                    self._take_reply(ready)
        if self._splitter.buffered >= GROWTH_BYTES_MIN:
            large.on_incomplete(self._next_client, self._recordable_bytes)
            self._discard_unwanted()
        if self.completions and self._splitter.buffered and self._pending:
            self.completions.on_reply_begun(self._pending[0])
        self._deliver_ungated()

    def _discard_unwanted(self) -> None:
        """Free the large replies that wait for ROLE although their client has gone. The memory budget no
        longer counts them."""
        for at, (receiver, data, count) in enumerate(self._replies):
            if len(data) >= GROWTH_BYTES_MIN and (meter := meter_of(client_of(receiver))) and meter.is_closed:
                self._replies[at] = receiver, DISCARDED, count

    def _deliver_ungated(self) -> None:
        if self._gate is None and self._replies:
            self._note_slow()
            replies, self._replies = self._replies, []
            _deliver(replies)

    @property
    def _next_client(self) -> object:
        """The client that gets the engine's next reply, or None if no reply is expected."""
        return client_of(self._pending[0]) if self._pending else None

    @property
    def _recordable_bytes(self) -> int:
        """The size up to which the engine's next reply is needed for a completion record."""
        return (
            self.completions.recordable_bytes(self._pending[0]) if self.completions and self._pending else 0
        )

    @property
    def _awaits_login(self) -> bool:
        """Whether the next reply is the one to AUTH."""
        return bool(self._pending) and self._pending[0] is _AUTH

    def _take_reply(self, reply: bytes) -> None:
        """Match one complete reply from the engine to the oldest unanswered command."""
        if self.closed:
            return
        if not self._pending or reply[0] == _PUSH:
            self._on_unexpected_data()
            return
        item = self._pending.popleft()
        if isinstance(item, _Marker):
            if item is not _SKIP:
                self._on_own_reply(item, reply)
        else:
            self._replies.append((item, reply, 1))
            if self.completions:
                self.completions.on_reply(item, reply)
        self._take_local()

    def _take_local(self) -> None:
        """Mark node-generated replies at the head of the reply queue as ready for delivery. Stops at the
        first command that still waits for the engine."""
        while self._pending and isinstance(item := self._pending[0], _Local):
            self._pending.popleft()
            self._replies.append((item, item.data, 1))

    def _on_unexpected_data(self) -> None:
        """Close this connection after unexpected data from the engine, because later replies can no longer be
        matched to commands."""
        self.close()
        self._on_lost()

    def _on_own_reply(self, item: object, reply: bytes) -> None:
        if item is _ROLE:
            self._on_role(reply)
        elif item is _AUTH:
            self._on_auth(reply)
        elif item is _SELECT:
            self._on_select(reply)
        elif reply[:1] == b":":
            self.client_id = int(reply[1:-2])
        if self._is_abandoned and not self._roles_pending:
            self.close()

    def _greet(self) -> None:
        """Send the commands that set up this engine connection (CLIENT ID, AUTH, HELLO), ahead of any client
        command."""
        self._pending.extendleft(marker for marker, _ in reversed(self._greeting))
        for marker, raw in self._greeting:
            # If AUTH failed, later commands would run with the node's permissions, so hold them back.
            self._roles_pending += marker is _AUTH
            self._lane.write(raw)

    def _select(self) -> None:
        """Send SELECT on a new engine connection, and hold back all other commands until it is answered.
        SELECT precedes even AUTH, so that it runs with the node's own permissions: the client's user may
        not be allowed to run it."""
        self._unselected = False
        self._roles_pending += 1
        self._pending.appendleft(_SELECT)
        self._lane.write(encode_command([b"SELECT", b"%d" % self._database]))

    def _on_select(self, reply: bytes) -> None:
        self._roles_pending -= 1
        if reply != b"+OK\r\n":  # a script keeps the engine busy
            self._unselected, self._scheduled = True, False
            self._on_role_refused(self)
            return
        self._greet()
        if self._scheduled:
            self._call_soon(self.flush)

    def _on_auth(self, reply: bytes) -> None:
        self._roles_pending -= 1
        if reply != b"+OK\r\n":  # the user was deleted a moment ago
            self.close()
            self._on_lost()
        elif self._scheduled:
            self._call_soon(self.flush)

    def _note_slow(self) -> None:
        if self._now_us() - self._sent_us >= self._slow_us():
            self._on_slow(self._sent)
            self._sent = []
        elif self._gate is not None or not self._pending:
            self._sent = []

    def _on_role(self, reply: bytes) -> None:
        self._roles_pending -= 1
        if not self._roles_pending:
            self._note_slow()
        if self._scheduled:
            self._call_soon(self.flush)
        elif self.on_activity is not None:
            self.on_activity()
        offset = role_offset(reply)
        if self._gate is None:
            return
        if offset is None:
            # Either the engine was demoted, and the lane is about to be closed and the batch abandoned. Or a
            # script keeps the engine busy (-BUSY), and replies that show data wait for the next offset.
            self._release_refusals(self._gate)
            self._on_role_refused(self)
            return
        if self.completions:
            self.completions.on_offset(offset)
        self._on_boundary(offset)
        begin, self._last_offset = self._last_offset, offset
        self._take_early()
        replies = self._replies
        if replies and not self.closed:
            self._replies = []
            self._undelivered.append(begin)
            for receiver, _, _ in replies:
                if isinstance(receiver, ScriptReply):
                    receiver.executed(begin, offset)
            if offset > self._gate.tapped:  # wait for the effects, which usually arrive in the same turn
                self._early = replies, offset
                self._call_soon(self._take_early)
            else:
                self._hand_over(self._gate, replies, offset)

    def _take_early(self) -> None:
        if self._early is not None and self._gate is not None:
            (replies, offset), self._early = self._early, None
            self._hand_over(self._gate, replies, offset)

    def _release_refusals(self, gate: GateLike) -> None:
        """Release the replies that reveal no data, such as BUSY errors, without waiting for a commit.

        Used when the engine cannot report its replication offset, for example during a long script. Stops at
        the first reply that needs a commit, so that each client's replies stay in order.
        """
        self._take_early()
        replies = list(takewhile(_shows_nothing, self._replies))
        del self._replies[: len(replies)]
        if self.completions:
            for receiver, _, _ in replies:
                self.completions.on_refused(receiver)
        self._undelivered.append(self._last_offset)
        self._hand_over(gate, replies, gate.committed)

    def _hand_over(self, gate: GateLike, replies: list[_Reply], offset: Offset) -> None:
        if offset > gate.committed:
            replies = self._release_reads(gate, replies, offset)
        if replies and not self.closed:
            size = sum(len(data) for _, data, _ in replies)
            gate.submit(offset, lambda: self._deliver_unless_closed(replies, offset), size)
        else:
            self._undelivered.pop()

    def _release_reads(self, gate: GateLike, replies: list[_Reply], offset: Offset) -> list[_Reply]:
        """Deliver the replies to single-key reads at once if their key has no uncommitted change and the
        leader lease is valid. Returns the remaining replies, which must wait until `offset` is committed."""
        waiting = []
        for reply in replies:
            receiver = reply[0]
            if isinstance(receiver, LoneRead) and gate.shows_committed(receiver.key, offset):
                if not self.closed:  # an earlier delivery may have closed the lane
                    _deliver([reply])
            else:
                waiting.append(reply)
        return waiting

    def _deliver_unless_closed(self, replies: list[_Reply], offset: Offset) -> None:
        # The sessions of a lost lane have already been answered. A batch in the gate must not answer them
        # again.
        if not self.closed:
            if self._after_relay is None:
                _deliver(replies)
            else:
                self._deliver_or_hold(replies, partial(self._after_relay, offset))
            self._undelivered.popleft()

    def _deliver_or_hold(self, replies: list[_Reply], hold: Callable[[Callable[[], None]], None]) -> None:
        """Deliver `replies`, but pass the delivery to `hold` for each client that awaits the relay."""
        held, others = dict[object, list[_Reply]](), []
        for reply in replies:
            receiver = reply[0].receiver if isinstance(reply[0], ScriptReply) else reply[0]
            client = _owner_of(receiver)
            if isinstance(receiver, Publisher) or client in held or client in self._held:
                held.setdefault(client, []).append(reply)
            else:
                others.append(reply)
        replies.clear()
        self._held.update(held.keys())
        _deliver(others)
        for client, batch in held.items():
            hold(partial(self._deliver_held, client, batch))

    def _deliver_held(self, client: object, replies: list[_Reply]) -> None:
        self._held[client] -= 1
        if not self._held[client]:
            del self._held[client]
        if not self.closed:
            _deliver(replies)


class PushingLane(ClientLane):
    """A connection to the engine that also carries RESP3 push messages, for CLIENT TRACKING.

    Push messages never overtake earlier replies, even replies that wait for a commit. Otherwise a client
    could get an invalidation before the value that it invalidates, and cache that stale value forever.
    """

    def push_to(self, receiver: Blocking) -> None:
        """Set the receiver of push messages. Call this before any other method."""
        self._receiver = receiver
        self._owner_memory = meter_of(client_of(receiver))

    def _set_apart(self, receiver: Receiver) -> None:
        """Queue a ROLE command ahead of the next client command, if push messages are waiting to be
        delivered.

        Push messages are held until ROLE has returned the replication offset. The next command might block,
        and a ROLE behind it would delay them indefinitely. Also queues the ROLE commands that locate a
        script's writes in the replication stream.
        """
        if self._replies and not (self._roles_pending or self._roles_out):
            self._add_role()
        super()._set_apart(receiver)

    def _take_reply(self, reply: bytes) -> None:
        if reply[0] == _PUSH:
            self._push(reply)
        else:
            super()._take_reply(reply)

    def _push(self, frame: bytes) -> None:
        if self.closed:
            return
        if self._pending and self._pending[0] is self._receiver and self._receiver.only_blocks:
            # The lane's ROLE is answered only after the blocking command, perhaps in hours. All earlier
            # replies have been delivered, and an invalidation shows no data that could be lost.
            self._receiver.deliver(frame, 0)
            return
        self._replies.append((self._receiver, frame, 0))
        if self._gate is None:
            replies, self._replies = self._replies, []
            _deliver(replies)
        elif not self.asking:
            self.ask_role()


def client_of(receiver: object) -> object:
    """Return the client that finally gets a reply, by unwrapping any receivers in between."""
    while (behind := getattr(receiver, "receiver", None)) is not None:
        receiver = behind
    return receiver


def _owner_of(receiver: object) -> object:
    """Return `client_of(receiver)`, or the client for which a callback takes the reply."""
    last = client_of(receiver)
    return last.client if isinstance(last, ReplyTo) and last.client is not None else last


def _shows_nothing(reply: _Reply) -> bool:
    receiver, data, _ = reply
    return isinstance(receiver, _Local | Queued | ShowsNoData) or _NOT_EXECUTED.fullmatch(data) is not None


def _deliver(replies: list[_Reply]) -> None:
    """Pass replies to their receivers, and empty the list, so that each reply is freed once it is copied. An
    error in a client's receiver does not affect the other replies."""
    replies.reverse()
    while replies:
        receiver, data, count = replies.pop()
        try:
            receiver.deliver(data, count)
        except Exception as error:
            client = _owner_of(receiver)
            if not isinstance(client, ErrorOwner):
                raise
            client.on_internal_error(error)
