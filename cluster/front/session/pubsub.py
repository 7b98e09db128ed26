"""A client's subscriptions, and the dedicated connection on which its messages arrive.

The engine implements pub/sub, including shard channels and channel permissions. This module records the
subscriptions, so that they can be renewed on another connection.

A subscriber gets messages only after their commit, and its subscriptions are resumed from their position in
the log (message_batches.py). If that is impossible, they are refused, and the client is disconnected.

In RESP2 a subscribed client may run few other commands, and confirmations are ordinary replies. In RESP3
confirmations and messages are pushes, between the replies to other commands.
"""

from collections.abc import Callable, Sequence
from typing import Final, Protocol

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.forwarding.message_batches import (
    BATCH,
    SUBSCRIBING,
    UNSUBSCRIBING,
    Batch,
    BatchLane,
    Resumption,
    decode_batch,
    kind_of_push,
)
from azimuth.cluster.front.forwarding.upstreams import Upstream
from azimuth.cluster.front.protocol.channel_patterns import covers_notifications
from azimuth.cluster.front.protocol.resp import (
    OK,
    ReplySplitter,
    encode_bulk,
    encode_command,
    encode_integer,
)
from azimuth.cluster.slot_moves.foreign_keys import FENCE, FENCE_REPLY, is_notification_about
from azimuth.cluster.types import Slot

HOLDS_SHARED_STATE = False

# For each command: the set that it changes (channels, patterns, shard channels), and whether it adds. The
# engine's confirmation starts with the command's name.
_KINDS: Final = {name: (which, True) for which, name in enumerate(SUBSCRIBING)} | {
    name: (which, False) for which, name in enumerate(UNSUBSCRIBING)
}
_NOT_SERVING: Final = (b"-CLUSTERDOWN ", b"-LOADING ", b"-TRYAGAIN ")
NAME_OVERHEAD_BYTES: Final = 80  # a bytes object and its place in a dict


class SubscriptionOwner(Protocol):
    """The receiver of a client's messages and confirmations (front/session/subscriber.py)."""

    @property
    def is_cluster_client(self) -> bool:
        """Whether the client sees the shards, and is connected to this node itself."""
        ...

    @property
    def foreign_slots(self) -> frozenset[Slot]:
        """The slots whose keyspace notifications the client must not get, if the engine sends them now."""
        ...

    @property
    def waited_us(self) -> int:
        """How long the client's next subscribe or unsubscribe commands have waited for a primary, or 0."""
        ...

    def open_at_own_node(
        self, engine: OpensLanes, resumption: Resumption, user: str | None, protocol: int
    ) -> BatchLane | None:
        """Subscribe at this node's `engine`. Returns None if the node forwards commands to a primary."""
        ...

    def on_batch(self, batch: Batch) -> None:
        """Observe a batch, after its messages and confirmations have been passed on."""
        ...

    def on_growth(self, size: int) -> None:
        """Record that `size` more bytes may be held for the client."""
        ...

    def on_messages(self, data: bytes) -> None: ...
    def on_reply(self, data: bytes) -> None:
        """Handle a confirmation, or an error that replaces all confirmations of a command. The client's next
        command must not start before `on_idle`."""
        ...

    def on_idle(self) -> None:
        """Let the client continue, because a reply or a whole batch has been passed on."""
        ...

    def on_lost(self) -> None:
        """Handle the end of the connection. The subscriptions can be renewed."""
        ...

    def on_refused(self) -> None:
        """Disconnect the client, because it has lost a permission or may have missed a message."""
        ...


class Subscriptions:
    """One client's pub/sub subscriptions, and their dedicated connection to the engine or to a primary."""

    def __init__(self, owner: SubscriptionOwner, resumption: Resumption) -> None:
        """Record the subscriptions of `resumption`. The caller must then call `renew`."""
        self._owner = owner
        self._protocol = 2
        self._names = [dict.fromkeys(names) for names in resumption.names]
        self._name_bytes = sum(len(name) for names in self._names for name in names)
        self._position = resumption.position  # the client has all messages before it
        self._lane: Lane | None = None
        self._own_node_lane: BatchLane | None = None  # `_lane`, if it returns batches from this node
        self._splitter = ReplySplitter()
        self._own_replies_due = 0  # outstanding replies to this object's own commands
        # Commands held until AUTH is answered; None: no AUTH is pending
        self._held: list[bytes] | None = None
        # The slots whose notifications are dropped now, and after each unanswered fence. The list is empty
        # unless a cluster client may get notifications.
        self._hidden: list[frozenset[Slot]] = []
        self.is_paused = False  # the owner must call `unpause` (message_batches.py)
        self.lost = False  # the connection is gone, and the subscriptions must be renewed

    @property
    def counts(self) -> tuple[int, int, int]:
        """The numbers of subscribed channels, patterns and shard channels."""
        channels, patterns, shard_channels = map(len, self._names)
        return channels, patterns, shard_channels

    @property
    def count(self) -> int:
        return sum(self.counts)

    @property
    def memory_bytes(self) -> int:
        """An estimate of the memory of the subscriptions, and of the messages that are not passed on yet."""
        waiting = self._splitter.buffered if self._own_node_lane is None else self._own_node_lane.held_bytes
        return self._name_bytes + NAME_OVERHEAD_BYTES * self.count + waiting

    @property
    def channels(self) -> list[bytes]:
        return list(self._names[0])

    @property
    def patterns(self) -> list[bytes]:
        return list(self._names[1])

    def has_channel(self, channel: bytes) -> bool:
        """Return whether the client is subscribed to `channel` by name. Patterns are not checked."""
        return channel in self._names[0]

    def expected(self, name: bytes, channels: Sequence[bytes]) -> int:
        """Return how many confirmations the engine sends for the subscribe or unsubscribe command `name`. It
        sends one per channel given. If none is given, it sends one per current subscription, and at least
        one."""
        return len(channels) or max(1, len(self._names[_KINDS[name][0]]))

    def send(self, raw: bytes) -> None:
        if self._held is not None:
            self._held.append(raw)
        elif self._lane is not None:
            self._lane.write(raw)

    def prepare_filter(self, args: Sequence[bytes]) -> None:
        """Start to drop notifications about foreign keys, if the command `args` may subscribe to them."""
        names = ((), args[1:]) if args[0].lower() == b"psubscribe" else (args[1:], ())
        if not self._hidden and self._owner.is_cluster_client and covers_notifications(*names):
            self._hidden = [self._owner.foreign_slots]

    def send_fence(self) -> None:
        """Apply the owner's foreign slots to the notifications that the engine sends from now on."""
        if self._hidden and self._lane is not None:
            self._hidden.append(self._owner.foreign_slots)
            self.send(FENCE)

    @property
    def has_fence(self) -> bool:
        """Whether the reply to a fence is outstanding."""
        return len(self._hidden) > 1 and self._lane is not None

    def filters_messages(self) -> bool:
        """Return whether some notifications must be dropped, now or after a fence."""
        return any(self._hidden) or len(self._hidden) > 1

    def lose(self) -> None:
        """Close the pub/sub connection because the engine is unavailable. Any subscriptions are marked to be
        restored on a new connection."""
        self.close()
        self.lost = self.count > 0

    def end_channels(self, is_gone: Callable[[bytes], bool]) -> None:
        """Unsubscribe from the shard channels that have moved to another shard, and notify the client as
        Valkey does. `is_gone` returns whether a channel has moved. The engine connection is reopened for the
        remaining subscriptions."""
        gone = [name for name in self._names[2] if is_gone(name)]
        if gone and not self._owner.is_cluster_client:
            self.refuse()
            return
        for name in gone:
            del self._names[2][name]
            self._name_bytes -= len(name)
            elements = [encode_bulk(b"sunsubscribe"), encode_bulk(name), encode_integer(len(self._names[2]))]
            self._owner.on_messages((b">3\r\n" if self._protocol == 3 else b"*3\r\n") + b"".join(elements))
        if gone and not self.lost:
            self.on_closed()

    def close(self) -> None:
        if self._lane is not None:
            self._lane.close()
            lane = self._lane if isinstance(self._lane, Upstream) else self._own_node_lane
            if lane is not None and lane.position:  # the native path may have delivered further batches
                self._position = lane.position
            self._lane = self._own_node_lane = None
        self._splitter.discard_scanned()
        self.is_paused = False

    def end(self) -> None:
        """Close the connection, and discard the subscriptions. A closed connection refers to this object
        until the garbage collector runs."""
        self.close()
        self._names, self._name_bytes, self._held = [{}, {}, {}], 0, None

    def refuse(self) -> None:
        """Close the connection for good, and have the client disconnected."""
        self.close()
        self._owner.on_refused()

    def renew(self, engine: OpensLanes, user: str | None, protocol: int) -> None:
        """Open a new pub/sub connection to `engine` as `user`, and restore all subscriptions."""
        self.lost = False
        self._protocol = protocol
        self._splitter = ReplySplitter()
        self._own_replies_due, self._held = 0, None
        if self._hidden:
            self._hidden = [self._owner.foreign_slots]
        resumption = self._resumption._replace(waited_us=self._owner.waited_us)
        self.is_paused = resumption.waited_us > 0
        self._lane = self._own_node_lane = self._owner.open_at_own_node(engine, resumption, user, protocol)
        if self._lane is None:
            self._open(engine, user)
            self._send_own(resumption.encode())

    def unpause(self) -> None:
        """Request the messages that a paused connection has left out. No command may be in flight."""
        self.is_paused = False
        if self._own_node_lane is not None:
            self._own_node_lane.unpause(self._resumption)
        else:
            self._send_own(Resumption().encode())  # the primary knows the names

    @property
    def _resumption(self) -> Resumption:
        channels, patterns, shard_channels = map(list, self._names)
        return Resumption(self._position, channels, patterns, shard_channels)

    def _open(self, engine: OpensLanes, user: str | None) -> None:
        self._lane = engine.open_lane(self._on_data, self.on_closed)
        if user is not None:
            self._send_own(encode_command([b"AUTH", user.encode(), b""]))
            self._held = []  # after a failed login, commands would run with the node's permissions
        if self._protocol == 3:
            self._send_own(encode_command([b"HELLO", b"3"]))

    def _send_own(self, raw: bytes) -> None:
        self._own_replies_due += 1
        self.send(raw)

    # -- events of the connection --------------------------------------------------------------------------

    def on_closed(self) -> None:
        if (
            self._lane is None
        ):  # the refusal that has ended the connection has already disconnected the client
            return
        self.lose()
        self._owner.on_lost()

    def on_batch(self, batch: Batch) -> None:
        self._position = batch.position
        if isinstance(self._lane, Upstream) and not self.is_paused:  # a batch may let the owner unpause
            self._lane.unpack_batches(batch.position)
        for item in batch.items:
            kind = kind_of_push(item)
            if kind in _KINDS:
                self._note(kind, item)
                self._owner.on_reply(item)
            elif self.has_fence and item.startswith(FENCE_REPLY):
                del self._hidden[0]
            elif kind is None:  # an error
                self._owner.on_reply(item)
            elif shown := self._without_hidden(item):
                self._owner.on_messages(shown)
        self._owner.on_batch(batch)
        self._owner.on_idle()

    def _without_hidden(self, messages: bytes) -> bytes:
        if not (self._hidden and self._hidden[0]):
            return messages
        each = ReplySplitter().feed(messages)
        return b"".join(one for one in each if not is_notification_about(self._hidden[0], one))

    def _on_error(self, error: bytes) -> None:
        """Handle the refusal of a subscribe or unsubscribe command, outside a batch."""
        if error.startswith(_NOT_SERVING):
            self.on_closed()
        else:
            self._owner.on_reply(error)
            self._owner.on_idle()

    def _on_data(self, data: bytes) -> None:
        lane = self._lane
        for reply in self._splitter.feed(data):
            if self._lane is not lane:
                return  # the previous reply let the client continue, and it closed the connection (RESET)
            kind = kind_of_push(reply)
            if kind == BATCH:
                self.on_batch(decode_batch(reply))
            elif kind is not None and kind not in _KINDS:
                self._owner.on_messages(reply)
            elif self._own_replies_due:
                self._on_own_reply(reply)
            elif kind is None:
                self._on_error(reply)
            else:
                self._note(kind, reply)
                self._owner.on_reply(reply)
                self._owner.on_idle()
        if self._splitter.buffered:
            self._owner.on_growth(len(data))

    def _on_own_reply(self, reply: bytes) -> None:
        self._own_replies_due -= 1
        held, self._held = self._held, None
        if (held is not None and reply != OK) or reply.startswith((b"-BUSY ", *_NOT_SERVING)):
            self.on_closed()
        elif reply[:1] == b"-":
            self.refuse()
        for raw in held or ():
            self.send(raw)

    def _note(self, kind: bytes, reply: bytes) -> None:
        which, adds = _KINDS[kind]
        name = _second(reply)
        if name is None or adds == (name in self._names[which]):
            return
        if adds:
            self._names[which][name] = None
        else:
            del self._names[which][name]
        self._name_bytes += len(name) if adds else -len(name)


def _second(reply: bytes) -> bytes | None:
    """Return the second element of a confirmation, the channel name, or None if it is null."""
    start = reply.index(b"\r\n", reply.index(b"\r\n", reply.index(b"\r\n") + 2) + 2) + 2
    line = reply.index(b"\r\n", start)
    if reply[start : start + 1] != b"$" or reply[start + 1 : start + 2] == b"-":
        return None
    return reply[line + 2 : line + 2 + int(reply[start + 1 : line])]
