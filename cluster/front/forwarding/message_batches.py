"""Subscriptions that can be resumed: their request, and the batches in which their messages arrive.

A node sends a subscriber only what is committed, in batches. Each batch has a position in the shard's
log, and the subscriber has then received exactly the messages before that position. So any later primary can
continue from there (node/messages/). docs/reference/protocol.md describes the encoding.

A SUBSCRIBE that a failover has delayed must not miss the messages that the new primary has published in the
meantime. So a request for such a client *pauses* the subscription: it returns confirmations, but no new
messages, and its position stays behind. When the delayed commands are confirmed, the subscriber *unpauses*
it, and gets the messages after that position for its new subscriptions.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple, Protocol

from azimuth.cluster.engine.protocol import Lane, OpensLanes
from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import encode_command, strict_integer

HOLDS_SHARED_STATE = False

SUBSCRIBE: Final = b"AZIMUTH.SUBSCRIBE"
BATCH: Final = b"azimuth.batch"
NO_POSITION: Final = b"-"
SUBSCRIBING: Final = (b"subscribe", b"psubscribe", b"ssubscribe")  # in the order of `Resumption.names`
UNSUBSCRIBING: Final = (b"unsubscribe", b"punsubscribe", b"sunsubscribe")


class Resumption(NamedTuple):
    """The request to continue subscriptions from a position. A new subscriber has neither."""

    position: bytes = NO_POSITION  # only nodes can interpret it
    channels: Sequence[bytes] = ()
    patterns: Sequence[bytes] = ()
    shard_channels: Sequence[bytes] = ()
    waited_us: int = 0  # how long the client's next commands have waited; unless 0, the request pauses

    @property
    def names(self) -> tuple[Sequence[bytes], Sequence[bytes], Sequence[bytes]]:
        return self.channels, self.patterns, self.shard_channels

    def encode(self) -> bytes:
        numbers = b"%d" % self.waited_us, b"%d" % len(self.channels), b"%d" % len(self.patterns)
        names = *self.channels, *self.patterns, *self.shard_channels
        return encode_command([SUBSCRIBE, self.position, *numbers, *names])


def parse_resumption(args: Sequence[bytes]) -> Resumption:
    """Parse an AZIMUTH.SUBSCRIBE command. Raises Err if it is invalid."""
    (waited_us, channels, patterns), names = map(strict_integer, args[2:5]), args[5:]
    if waited_us is None or waited_us < 0:
        raise Err("the waiting time must be a number of microseconds")
    if channels is None or patterns is None or not 0 <= channels <= channels + patterns <= len(names):
        raise Err("the numbers of channels and patterns do not match the names")
    end = channels + patterns
    return Resumption(args[1], names[:channels], names[channels:end], names[end:], waited_us)


class Batch(NamedTuple):
    """The output for one subscriber up to `position`. Each item is a confirmation, an error, or consecutive
    messages, encoded as the client receives them."""

    position: bytes
    items: Sequence[bytes]

    def encode(self) -> bytes:
        return encode_command([BATCH, self.position, *self.items])


def decode_batch(frame: bytes) -> Batch:
    strings = []
    at = frame.index(b"\r\n") + 2
    while at < len(frame):
        begin = frame.index(b"\r\n", at) + 2
        end = begin + int(frame[at + 1 : begin - 2])
        strings.append(frame[begin:end])
        at = end + 2
    return Batch(strings[1], strings[2:])


def kind_of_push(reply: bytes) -> bytes | None:
    """Return the first element of a message, confirmation or batch (`message`, `subscribe` …), or None for
    other replies."""
    if reply[:1] not in (b"*", b">"):
        return None
    parts = reply[:32].split(b"\r\n", 3)
    return parts[2] if len(parts) == 4 and parts[1][:1] == b"$" else None


class BatchReceiver(NamedTuple):
    """A subscriber that gets batches from its own node."""

    is_forwarder: bool  # its client gets whole batches
    filters_messages: Callable[[], bool]  # whether all messages must pass through `on_batch` now
    on_batch: Callable[[Batch], None]
    on_growth: Callable[[int], None]  # this many more bytes wait for the subscriber
    on_closed: Callable[[], None]  # the subscriptions can be resumed on another connection
    on_refused: Callable[[], None]  # they cannot be resumed


class BatchLane(Lane, Protocol):
    """A connection that takes subscribe and unsubscribe commands, and returns batches."""

    @property
    def held_bytes(self) -> int:
        """The size of the output that waits for a commit, or for earlier messages."""
        ...

    @property
    def position(self) -> bytes:
        """The position of the last batch, or b"" if there was none. The native path sends batches without a
        callback, so the value is exact only after the lane is closed."""
        ...

    def unpause(self, subscriptions: Resumption) -> None:
        """Continue from the lane's position with the names in `subscriptions`, if the lane is paused."""
        ...


class BatchSource(Protocol):
    """A node's service for subscriptions that can be resumed (node/messages/service.py)."""

    def open(
        self,
        engine: OpensLanes,
        resumption: Resumption,
        user: str | None,
        protocol: int,
        receiver: BatchReceiver,
    ) -> BatchLane:
        """Subscribe as `user` at the `engine` of this node, which must be serving. No callback is called
        before this method returns."""
        ...
