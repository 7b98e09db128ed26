"""CLIENT TRACKING … REDIRECT: sends the invalidations for one client's reads to another client.

The engine can redirect only to its own connections, and clients share those. So a client that redirects gets
an additional engine connection that carries only invalidations. The node relays them: in RESP3 as push
messages, and in RESP2 as messages on a channel to which the other client must subscribe.

If that connection is lost, changes can no longer be reported. The other client receives an invalidation of
everything, and the reading client is disconnected, because it would otherwise keep relying on invalidations.
It is also disconnected if the other client was forwarded by another node and that connection has closed,
because that node may keep the client connected.
"""

from collections.abc import Callable
from typing import Final, Protocol

from azimuth.cluster.front.lanes.lane import ClientLane
from azimuth.cluster.front.protocol.options import each_option
from azimuth.cluster.front.protocol.resp import encode_bulk, encode_command

CHANNEL: Final = b"__redis__:invalidate"
_HEAD: Final = b">2\r\n$10\r\ninvalidate\r\n"
_MESSAGE: Final = b"*3\r\n" + encode_bulk(b"message") + encode_bulk(CHANNEL)
_NULL: Final = b"_\r\n"
INVALIDATE_ALL: Final = _HEAD + _NULL


class Listener(Protocol):
    """The target client of CLIENT TRACKING … REDIRECT, which receives another client's cache
    invalidations."""

    id: int
    closed: bool
    farewell: bytes  # not empty if another node forwards the client's commands
    relays: set[Relay]  # the relays that deliver to this client

    def send_invalidation(self, frame: bytes) -> None:
        """Send an invalidation to the client. `frame` is a RESP3 push message."""
        ...


class Relay:
    """A forwarder for CLIENT TRACKING … REDIRECT. It receives one client's cache invalidations on a separate
    engine connection, and passes them to the target client."""

    only_blocks = False

    def __init__(self, listener: Listener, on_lost: Callable[[], None]) -> None:
        """Create the relay. `on_lost` is called if `listener` may stay connected without it."""
        self.listener = listener
        self._on_lost = on_lost
        self.lane: ClientLane | None = None
        self.number = 0  # the engine's client ID for the connection; 0: not known yet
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
            self.listener.send_invalidation(data)

    def with_listener_id(self, reply: bytes) -> bytes:
        """Put the target client's ID into a reply that reports the target of CLIENT TRACKING … REDIRECT. The
        engine knows only the node's relay connection, so it reports that connection's ID instead."""
        return reply.replace(b":%d\r\n" % self.number, b":%d\r\n" % self.listener.id)

    def for_engine(self, args: list[bytes]) -> bytes:
        at = redirect_at(args) + 1
        return encode_command([*args[:at], b"%d" % self.number, *args[at + 1 :]])

    def close(self) -> None:
        was_open = self in self.listener.relays
        self.listener.relays.discard(self)
        if self.lane is not None:
            self.lane.close()
        if was_open and self.listener.closed and self.listener.farewell:
            self._on_lost()


def redirect_at(args: list[bytes]) -> int:
    """Return the position of REDIRECT in CLIENT TRACKING, or 0 if the option or its value is missing."""
    options = each_option(args, 3, {b"prefix": 1, b"redirect": 1})
    return next((option.at for option in options if option.name == b"redirect" and option.values), 0)


def invalidation_of(key: bytes) -> bytes:
    """Encode the RESP3 invalidation of one key, as the engine does."""
    return b"%b*1\r\n$%d\r\n%b\r\n" % (_HEAD, len(key), key)


def as_message(frame: bytes) -> bytes:
    """Convert a RESP3 invalidation to a pub/sub message for a RESP2 client."""
    keys = frame[len(_HEAD) :]
    return _MESSAGE + (b"$-1\r\n" if keys == _NULL else keys)
