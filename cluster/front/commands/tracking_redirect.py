"""CLIENT TRACKING … REDIRECT: what one client has read is invalidated on the connection of another.

The engine speaks to connections that it knows, and clients share these. So a client with its invalidations
redirected gets one more, on which nothing else comes, and the node passes them on: in RESP3 as such, in RESP2
as messages of a channel to which the other client has to listen.

When that connection is lost, changes can no longer be reported. The other client is told to forget
everything, and the one that reads is disconnected: it would go on and trust in being told.
"""

from typing import Final, Protocol

from azimuth.cluster.front.engine.lane import ClientLane
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command

CHANNEL: Final = b"__redis__:invalidate"
_HEAD: Final = b">2\r\n$10\r\ninvalidate\r\n"
_MESSAGE: Final = b"*3\r\n" + encode_bulk(b"message") + encode_bulk(CHANNEL)
_NULL: Final = b"_\r\n"


class Listener(Protocol):
    """The other client."""

    id: int
    closed: bool
    relays: "set[Relay]"  # through which it hears others' invalidations

    def hear_invalidation(self, frame: bytes) -> None:
        """As RESP3 has it."""
        ...


class Relay:
    """One client's; as the receiver of what the engine says on that connection."""

    only_blocks = False

    def __init__(self, listener: Listener) -> None:
        self.listener = listener
        self.lane: ClientLane | None = None
        self.number = 0  # as the engine calls the connection; 0: not known yet
        listener.relays.add(self)

    @property
    def is_open(self) -> bool:
        return self.lane is not None and not self.lane.closed

    def turn_to(self, listener: Listener) -> None:
        self.listener.relays.discard(self)
        self.listener = listener
        listener.relays.add(self)

    def deliver(self, data: bytes, count: int) -> None:
        if not self.listener.closed:
            self.listener.hear_invalidation(data)

    def as_clients_know(self, said: bytes) -> bytes:
        """With the listener's number, where the engine has its own."""
        return said.replace(b":%d\r\n" % self.number, b":%d\r\n" % self.listener.id)

    def for_engine(self, args: list[bytes]) -> bytes:
        at = redirect_at(args) + 1
        return encode_command([*args[:at], b"%d" % self.number, *args[at + 1 :]])

    def close(self) -> None:
        self.listener.relays.discard(self)
        if self.lane is not None:
            self.lane.close()

    def lose(self) -> None:
        """Whatever was read before may have changed by now."""
        self.close()
        self.deliver(_HEAD + _NULL, 0)


def redirect_at(args: list[bytes]) -> int:
    """Where the option stands in CLIENT TRACKING; 0: it does not, or without a number."""
    return next((at for at in range(3, len(args) - 1) if args[at].lower() == b"redirect"), 0)


def as_message(frame: bytes) -> bytes:
    """For a client that speaks RESP2."""
    keys = frame[len(_HEAD) :]
    return _MESSAGE + (b"$-1\r\n" if keys == _NULL else keys)
