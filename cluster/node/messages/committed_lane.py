"""One subscriber's connection to its node's engine, whose output is released in committed batches.

The engine writes a message to its subscribers while it executes PUBLISH. So the offset in a reply to ROLE on
the same connection is an exact position: the messages before the reply are those that the effect stream has
before the offset. They are released when that offset passes the reply gate, or at once at a replica.

A resumed subscriber first subscribes again, and learns the offset at which that took effect. The messages
between its old position and that offset come from the log, and the later ones from the engine.

A paused lane drops the engine's messages, and its position stays at the start of this primary's service, or
at the last replayed message if that is later. It is unpaused like a resumed subscriber.

After a batch, a primary's lane that expects only messages is handed off to the native path, which makes the
next batches (cluster/native/c/message_batches.c). It is reclaimed for a command, or when C passes data on.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.engine.protocol import OpensLanes
from azimuth.cluster.front.forwarding.message_batches import (
    SUBSCRIBING,
    UNSUBSCRIBING,
    Batch,
    BatchReceiver,
    Resumption,
    kind_of_push,
)
from azimuth.cluster.front.forwarding.upstreams import Upstream
from azimuth.cluster.front.lanes.lane import role_offset
from azimuth.cluster.front.native.core import BatchHandoff
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_command
from azimuth.cluster.types import Offset

BUSY_RETRY_US: Final = 20_000  # between two ROLE commands while a script keeps the engine busy
_ROLE: Final = encode_command([b"ROLE"])
_CONFIRMATIONS: Final = frozenset(SUBSCRIBING + UNSUBSCRIBING)


class LaneHost(Protocol):
    """The services of the node for its lanes (service.py)."""

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def after_commit(self, offset: Offset, size: int, callback: Callable[[], None]) -> None:
        """Call `callback` when `offset` is committed. `size` bytes wait for that."""
        ...

    def position_at(self, offset: Offset) -> bytes:
        """Encode the position of a committed `offset`."""
        ...

    def replay(self, lane: CommittedLane, resumption: Resumption, end: Offset) -> None:
        """Pass the messages that the subscriber has missed before `end` to `lane.on_replayed`, or call
        `lane.refuse`."""
        ...

    def forget(self, lane: CommittedLane) -> None: ...


class CommittedLane:
    """The `BatchLane` of one subscriber."""

    def __init__(
        self,
        host: LaneHost,
        engine: OpensLanes,
        resumption: Resumption,
        user: str | None,
        protocol: int,
        receiver: BatchReceiver,
        paused_at: Offset | None,
        *,
        is_at_primary: bool,
    ) -> None:
        """Subscribe at the engine. Unless `paused_at` is None, the lane is paused at that offset."""
        self.protocol = protocol
        self.is_for_forwarder = receiver.is_forwarder
        self._is_at_primary = is_at_primary
        self.is_closed = False  # also after `silence`
        self._is_connected = True
        self.held_bytes = 0
        self.position = b""
        self._offset: Offset | None = None  # of the last batch that Python has released
        self._host = host
        self._receiver = receiver
        self._resumption = resumption if any(resumption.names) else None  # until its offset is known
        self._paused_at = paused_at
        self._unpausing: Resumption | None = None  # the names to continue with, after the pending batch
        self._splitter = ReplySplitter()
        self._items: list[bytes] = []  # received after the last reply to ROLE
        self._messages: list[bytes] = []  # received after `_items`
        self._is_batch_pending = False  # from ROLE until the release, so that batches grow under load
        # For each unanswered command, the confirmations that are due; 0 for ROLE
        self._unanswered: deque[int] = deque()
        # Only RESP3 allows ROLE on a connection with subscriptions.
        setup = [] if user is None else [[b"AUTH", user.encode(), b""]]
        setup.append([b"HELLO", b"3"])
        for command, names in zip(SUBSCRIBING, resumption.names, strict=True):
            setup += [[command, name] for name in names]
        self._setup_replies_due = len(setup)
        self._lane = engine.open_lane(self._on_data, self.lose)
        self._upstream = self._lane if isinstance(self._lane, Upstream) else None
        self._handed_off: Upstream | None = None  # `_upstream`, while C makes the batches
        self._may_hand_off = False  # set by each batch, so that a lane that C returns makes progress
        self._is_parsing = False
        if self._upstream is not None:
            self._upstream.reclaim_messages()  # C would otherwise deliver them before their commit
        self._lane.write(b"".join(map(encode_command, setup)))
        if self._resumption is not None:
            self._request_batch()

    def write(self, data: bytes) -> None:
        """Send a subscribe or unsubscribe command. After one without names, the caller must await the
        confirmations."""
        if not self.is_closed:
            self.reclaim()
            self._unanswered.append(max(1, int(data[1 : data.index(b"\r")]) - 1))
            self._lane.write(data)

    def unpause(self, subscriptions: Resumption) -> None:
        if self._paused_at is not None:
            self._unpausing = subscriptions
            self._maybe_unpause()

    def _maybe_unpause(self) -> bool:
        if self._paused_at is None or self._unpausing is None or self._is_batch_pending or self.is_closed:
            return False
        if any(self._unpausing.names):
            self._resumption = self._unpausing._replace(position=self._host.position_at(self._paused_at))
        self._paused_at = self._unpausing = None
        self._request_batch()
        return True

    def silence(self) -> None:
        """Pass nothing more to the engine or the subscriber. The caller must call `lose` soon, and `reclaim`
        before the node next serves as the primary, because C would then release messages."""
        self.is_closed = True

    def close(self) -> None:
        if self._is_connected:
            self.reclaim()
            self.is_closed, self._is_connected = True, False
            self._items, self._messages, self.held_bytes = [], [], 0
            self._resumption = self._unpausing = None  # only the garbage collector frees a closed lane
            self._splitter.discard_scanned()
            self._lane.close()
            self._host.forget(self)

    def lose(self) -> None:
        """Close the lane, so that the subscriber resumes from its last batch."""
        if self._is_connected:
            self.close()
            self._receiver.on_closed()

    def refuse(self) -> None:
        """Close the lane, and have the subscriber disconnected."""
        if not self.is_closed:
            self.close()
            self._receiver.on_refused()

    def refresh_position(self, offset: Offset) -> None:
        """Start a batch, even an empty one, if the last batch was before `offset`."""
        if self._offset is None or self._offset >= offset:
            return
        if self._handed_off is not None:
            self._handed_off.refresh_position(offset)
        else:
            self._request_batch()

    def _request_batch(self) -> None:
        """Start a batch, even an empty one, unless one is under way."""
        if not self._is_batch_pending:
            self._is_batch_pending = True
            self._send_role()

    def hold(self, size: int) -> None:
        """Count `size` more bytes against the node's limit on client memory, which may close the lane."""
        self.held_bytes += size
        self._receiver.on_growth(max(0, size))

    def on_replayed(self, end: Offset, messages: list[bytes], last_end: Offset) -> None:
        """Release the missed `messages` before `end`. The log has none for this lane after `last_end`."""
        if self._paused_at is not None:
            self._paused_at = max(self._paused_at, last_end)
        self._release(end, [b"".join(messages)] if messages else [])

    def _send_role(self) -> None:
        if not self.is_closed:
            self._unanswered.append(0)
            self._lane.write(_ROLE)

    def _on_data(self, data: bytes) -> None:
        self.reclaim()
        size, self._is_parsing = -self._splitter.buffered, True
        for reply in self._splitter.feed(data):
            if self.is_closed:
                return
            kind = kind_of_push(reply) if reply[:1] == b">" else None
            if kind is not None and kind not in _CONFIRMATIONS:
                if (
                    self._resumption is None and self._paused_at is None
                ):  # otherwise a replay has this message
                    self._messages.append(reply if self.protocol == 3 else b"*" + reply[1:])
                    size += len(reply)
            elif self._setup_replies_due:
                self._on_setup_reply(reply)
            elif kind is not None:
                self._count_confirmation()
                size += self._add_reply(reply if self.protocol == 3 else _as_resp2(reply))
            elif not self._unanswered.popleft():
                self._on_role(role_offset(reply) if self._is_at_primary else _replica_offset(reply))
            elif reply.startswith(b"-BUSY "):
                self.lose()  # so that the command is sent again
            else:
                size += self._add_reply(reply)  # an error
        size += self._splitter.buffered  # one large message can arrive for many subscribers at once
        if size and not self.is_closed:
            self.hold(size)
        self._is_parsing = False
        self._continue()

    def _continue(self) -> None:
        """Hand the lane off, or else start a batch for the output that waits."""
        if self._is_parsing or self.is_closed or self._maybe_hand_off():
            return
        if self._items or self._messages:
            self._request_batch()

    def _maybe_hand_off(self) -> bool:
        is_busy = self._is_batch_pending or self._unanswered or self._items or self._paused_at is not None
        if self._upstream is None or self._offset is None or is_busy or not self._may_hand_off:
            return False
        if not self._is_at_primary or self._receiver.filters_messages():
            return False
        messages = b"".join(b">" + message[1:] for message in self._messages)
        handoff = BatchHandoff(
            self.position, self._offset, messages, self.protocol, self._receiver.is_forwarder
        )
        if not self._upstream.maybe_hand_off_messages(handoff):
            return False
        self._handed_off, self._may_hand_off = self._upstream, False
        self._messages, self.held_bytes = [], 0
        return True

    def reclaim(self) -> None:
        """Continue in Python if the lane is handed off. The data that C holds then arrive like new data."""
        upstream, self._handed_off = self._handed_off, None
        if upstream is None:
            return
        if upstream.reclaim_messages():
            self._is_batch_pending = True
            self._unanswered.append(0)
        self.position = upstream.position

    def _count_confirmation(self) -> None:
        if self._unanswered and self._unanswered[0]:  # a command without names may have further ones
            self._unanswered[0] -= 1
            if not self._unanswered[0]:
                self._unanswered.popleft()

    def _add_reply(self, reply: bytes) -> int:
        """Add a reply to the next batch, and return its size."""
        self._end_messages()
        self._items.append(reply)
        return len(reply)

    def _on_setup_reply(self, reply: bytes) -> None:
        self._setup_replies_due -= 1
        if reply.startswith(b"-NOPERM "):
            self.refuse()
        elif reply[:1] == b"-":  # a script is running, or the engine does not have the user yet
            self.lose()

    def _end_messages(self) -> None:
        if self._messages:
            self._items.append(b"".join(self._messages))
            self._messages = []

    def _on_role(self, offset: Offset | None) -> None:
        if offset is None and (self._resumption is not None or self._paused_at is not None):
            self.lose()  # a confirmation must not be held while messages are dropped
        elif offset is None:  # the engine is busy, or was demoted and the lane is about to be closed
            self._host.call_later(BUSY_RETRY_US, self._send_role)
        elif self._resumption is not None:
            resumption, self._resumption = self._resumption, None
            self._host.after_commit(offset, 0, partial(self._host.replay, self, resumption, offset))
        else:
            self._end_messages()
            items, self._items = self._items, []
            self._host.after_commit(offset, sum(map(len, items)), partial(self._release, offset, items))

    def _release(self, offset: Offset, items: list[bytes]) -> None:
        if self.is_closed:
            return
        self._offset = offset if self._paused_at is None else self._paused_at
        self.position = self._host.position_at(self._offset)
        self._is_batch_pending, self._may_hand_off = False, True
        self.held_bytes -= sum(map(len, items))
        self._receiver.on_batch(Batch(self.position, items))
        if not self._maybe_unpause():
            self._continue()


def _replica_offset(reply: bytes) -> Offset | None:
    """Return the applied offset in the reply to ROLE of a replica that has its feed, or else None."""
    _, is_connected, offset = reply.partition(b"\r\nconnected\r\n:")
    return Offset(int(offset)) if is_connected else None


def _as_resp2(confirmation: bytes) -> bytes:
    """Convert a confirmation to RESP2. Its channel is null after an UNSUBSCRIBE without subscriptions."""
    header, length, name, rest = confirmation.split(b"\r\n", 3)
    rest = b"$-1" + rest[1:] if rest[:1] == b"_" else rest
    return b"\r\n".join([b"*" + header[1:], length, name, rest])
