"""What a client has subscribed to: a connection to the engine of its own, on which messages come unasked.

The engine does the work, sharded channels and rights to channels included. This remembers what is subscribed,
so that it can be said again to another engine process, or to the same one after a change of roles: the client
notices nothing but the messages that it missed. Pub/sub promises no more than that in Redis either.

* In RESP2 a client with subscriptions may do little else, and confirmations are ordinary replies. So each of
  these commands is finished before the next one is looked at.
* In RESP3 everything here is a push, between the replies to other commands.
* A message is not held back until it is committed: it is no data, and cannot be read again.
"""

from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.front.protocol.resp import ReplySplitter, encode_bulk, encode_command, encode_integer

# What a command adds to or takes from: channels, patterns, shard channels. The engine's word for a
# confirmation
# is the command's name.
_KINDS: Final = {
    b"subscribe": (0, True), b"unsubscribe": (0, False),
    b"psubscribe": (1, True), b"punsubscribe": (1, False),
    b"ssubscribe": (2, True), b"sunsubscribe": (2, False),
}  # fmt: skip
_ADDING: Final = (b"subscribe", b"psubscribe", b"ssubscribe")


class Subscriptions:
    """`on_reply(data)`: a confirmation, or an error in place of all that are still due; `on_message(data)`:
    what came unasked."""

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
        """`user`: as the engine knows them, see lane.py. `on_lost`: the engine has closed the connection.
        `on_refused`: the client may not hear any more what it has subscribed to."""
        self._on_lost = on_lost
        self._on_refused = on_refused
        self._protocol = protocol
        self._user = user
        self._on_reply = on_reply
        self._on_message = on_message
        self._names: tuple[dict[bytes, None], dict[bytes, None], dict[bytes, None]] = ({}, {}, {})
        self._lane: Lane | None = None
        self._splitter = ReplySplitter()
        self._unheard = 0  # replies to what we say by ourselves
        self._held: list[bytes] | None = None  # what waits for the answer to AUTH; None: nothing has to
        self.lost = False  # the connection is gone, and so is what the engine knew
        self._open(engine)

    @property
    def counts(self) -> tuple[int, int, int]:
        """Channels, patterns, shard channels."""
        channels, patterns, shard_channels = map(len, self._names)
        return channels, patterns, shard_channels

    @property
    def count(self) -> int:
        return sum(self.counts)

    def hears(self, channel: bytes) -> bool:
        """By its name; patterns are the engine's."""
        return channel in self._names[0]

    def expected(self, name: bytes, channels: Sequence[bytes]) -> int:
        """How many confirmations a command gets: one a channel; without any, one for each that there is."""
        return len(channels) or max(1, len(self._names[_KINDS[name][0]]))

    def send(self, raw: bytes) -> None:
        if self._held is not None:
            self._held.append(raw)
        elif self._lane is not None:
            self._lane.write(raw)

    def lose(self) -> None:
        """The engine serves no client any more."""
        self.close()
        self.lost = self.count > 0

    def end_channels(self, is_gone: Callable[[bytes], bool]) -> None:
        """These shard channels are another shard's now. As by Valkey, the client is told that it has left
        them. The connection is opened anew for the rest."""
        gone = [name for name in self._names[2] if is_gone(name)]
        for name in gone:
            del self._names[2][name]
            said = [encode_bulk(b"sunsubscribe"), encode_bulk(name), encode_integer(len(self._names[2]))]
            self._on_message((b">3\r\n" if self._protocol == 3 else b"*3\r\n") + b"".join(said))
        if gone and not self.lost:
            self._on_closed()

    def close(self) -> None:
        if self._lane is not None:
            self._lane.close()
            self._lane = None

    def renew(self, engine: OpensLanes, user: str | None, protocol: int) -> None:
        """Say everything again, as this user."""
        self.lost = False
        self._protocol = protocol
        self._user = user
        self._open(engine)
        for command, names in zip(_ADDING, self._names, strict=True):
            for name in names:
                self._say(command, name)

    def _open(self, engine: OpensLanes) -> None:
        self._splitter = ReplySplitter()
        self._unheard, self._held = 0, None
        self._lane = engine.open_lane(self._on_data, self._on_closed)
        if self._user is not None:
            self._say(b"AUTH", self._user.encode(), b"")
            self._held = []  # what followed a login that failed would have the node's own rights
        if self._protocol == 3:
            self._say(b"HELLO", b"3")

    def _on_closed(self) -> None:
        self.lose()
        self._on_lost()

    def _say(self, *words: bytes) -> None:
        self._unheard += 1
        self.send(encode_command(words))

    def _on_data(self, data: bytes) -> None:
        lane = self._lane
        for reply in self._splitter.feed(data):
            if self._lane is not lane:
                return  # the reply before this one was the last that the client waited for: then RESET, say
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
            if self._unheard:
                self._unheard -= 1
                if reply[:5] == b"-BUSY":  # with a script: said again later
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
        if name is not None and adds:
            self._names[which][name] = None
        elif name is not None:
            self._names[which].pop(name, None)


def _kind(reply: bytes) -> bytes | None:
    """The first element of a message or confirmation: `message`, `subscribe` …; None if it is neither."""
    if reply[:1] not in (b"*", b">"):
        return None
    parts = reply.split(b"\r\n", 3)
    return parts[2] if len(parts) == 4 and parts[1][:1] == b"$" else None


def _second(reply: bytes) -> bytes | None:
    """The second element, a bulk string; None for a null one."""
    start = reply.index(b"\r\n", reply.index(b"\r\n", reply.index(b"\r\n") + 2) + 2) + 2
    line = reply.index(b"\r\n", start)
    if reply[start : start + 1] != b"$" or reply[start + 1 : start + 2] == b"-":
        return None
    return reply[line + 2 : line + 2 + int(reply[start + 1 : line])]
