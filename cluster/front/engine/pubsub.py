"""A client's subscriptions, and the dedicated engine connection on which its messages arrive.

The engine implements pub/sub, including shard channels and channel permissions. This module records the
subscriptions, so that they can be renewed on another engine process, or on the same one after a role change.
The client only misses the messages published meanwhile. Pub/sub in Redis guarantees no more than that.

* In RESP2 a subscribed client may run few other commands, and confirmations are ordinary replies. So each
  subscribe command completes before the next command is dispatched.
* In RESP3 confirmations and messages are pushes, between the replies to other commands.
* A message is not held back until it is committed: it is not stored data, and cannot be read again.
"""

from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_bulk, encode_command, encode_integer

# For each command: the set that it changes (channels, patterns, shard channels), and whether it adds. The
# engine's confirmation starts with the command's name.
_KINDS: Final = {
    b"subscribe": (0, True), b"unsubscribe": (0, False),
    b"psubscribe": (1, True), b"punsubscribe": (1, False),
    b"ssubscribe": (2, True), b"sunsubscribe": (2, False),
}  # fmt: skip
_ADDING: Final = (b"subscribe", b"psubscribe", b"ssubscribe")
NAME_OVERHEAD_BYTES: Final = 80  # a bytes object and its place in a dict


class Subscriptions:
    """One client's pub/sub subscriptions, and their dedicated connection to the engine. `on_reply` receives
    each confirmation of a subscribe or unsubscribe command, or one error if the command failed. `on_message`
    receives published messages."""

    def __init__(
        self,
        engine: OpensLanes,
        protocol: int,
        user: str | None,
        on_reply: Callable[[bytes], None],
        on_message: Callable[[bytes], None],
        on_lost: Callable[[], None],
        on_refused: Callable[[], None],
    ) -> None:
        """Open a pub/sub connection to the engine, logged in as `user` (None: the node itself). `on_lost` is
        called if the engine closes the connection. `on_refused` is called if the client has lost the
        permission for a subscription."""
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._protocol = protocol
        self._user = user
        self._on_reply = on_reply
        self._on_message = on_message
        self._names: tuple[dict[bytes, None], dict[bytes, None], dict[bytes, None]] = ({}, {}, {})
        self._name_bytes = 0
        self._lane: Lane | None = None
        self._splitter = ReplySplitter()
        self._own_replies_due = 0  # outstanding replies to this object's own commands
        # Commands held until AUTH is answered; None: no AUTH is pending
        self._held: list[bytes] | None = None
        self.lost = False  # the connection is gone, and the subscriptions must be renewed
        self._open(engine)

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
        """An estimate of the memory of the subscriptions, and of a message that is still arriving."""
        return self._name_bytes + NAME_OVERHEAD_BYTES * self.count + self._splitter.buffered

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
        for name in gone:
            del self._names[2][name]
            self._name_bytes -= len(name)
            elements = [encode_bulk(b"sunsubscribe"), encode_bulk(name), encode_integer(len(self._names[2]))]
            self._on_message((b">3\r\n" if self._protocol == 3 else b"*3\r\n") + b"".join(elements))
        if gone and not self.lost:
            self._on_closed()

    def close(self) -> None:
        if self._lane is not None:
            self._lane.close()
            self._lane = None

    def renew(self, engine: OpensLanes, user: str | None, protocol: int) -> None:
        """Open a new pub/sub connection to the engine as `user`, and restore all subscriptions."""
        self.lost = False
        self._protocol = protocol
        self._user = user
        self._open(engine)
        for command, names in zip(_ADDING, self._names, strict=True):
            for name in names:
                self._send_own(command, name)

    def _open(self, engine: OpensLanes) -> None:
        self._splitter = ReplySplitter()
        self._own_replies_due, self._held = 0, None
        self._lane = engine.open_lane(self._on_data, self._on_closed)
        if self._user is not None:
            self._send_own(b"AUTH", self._user.encode(), b"")
            self._held = []  # after a failed login, commands would run with the node's permissions
        if self._protocol == 3:
            self._send_own(b"HELLO", b"3")

    def _on_closed(self) -> None:
        self.lose()
        self._on_lost()

    def _send_own(self, *words: bytes) -> None:
        self._own_replies_due += 1
        self.send(encode_command(words))

    def _on_data(self, data: bytes) -> None:
        lane = self._lane
        for reply in self._splitter.feed(data):
            if self._lane is not lane:
                return  # the previous reply let the client continue, and it closed the connection (RESET)
            kind = _kind(reply)
            if kind is not None and kind not in _KINDS:
                self._on_message(reply)
                continue
            if self._held is not None:
                held, self._held = self._held, None
                if reply != b"+OK\r\n":
                    self._on_closed()
                    return
                for raw in held:
                    self.send(raw)
            if self._own_replies_due:
                self._own_replies_due -= 1
                if reply[:5] == b"-BUSY":  # a script is running: subscribe again later
                    self._on_closed()
                elif reply[:1] == b"-":
                    self._on_refused()
                continue
            if kind is not None:
                self._note(kind, reply)
            self._on_reply(reply)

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


def _kind(reply: bytes) -> bytes | None:
    """Return the first element of a message or confirmation (`message`, `subscribe` …), or None for other
    replies."""
    if reply[:1] not in (b"*", b">"):
        return None
    parts = reply.split(b"\r\n", 3)
    return parts[2] if len(parts) == 4 and parts[1][:1] == b"$" else None


def _second(reply: bytes) -> bytes | None:
    """Return the second element of a confirmation, the channel name, or None if it is null."""
    start = reply.index(b"\r\n", reply.index(b"\r\n", reply.index(b"\r\n") + 2) + 2) + 2
    line = reply.index(b"\r\n", start)
    if reply[start : start + 1] != b"$" or reply[start + 1 : start + 2] == b"-":
        return None
    return reply[line + 2 : line + 2 + int(reply[start + 1 : line])]
