"""Helpers that rewrite the engine's replies before a client receives them."""

from collections.abc import Callable, Mapping, Sequence
from typing import Final

from azimuth.cluster.front.lanes.lane import Queued, Receiver
from azimuth.cluster.front.protocol.resp import reply_end

HOLDS_SHARED_STATE = False

ABORTED: Final = b"-EXECABORT Transaction discarded because of: "
Rewrite = Callable[[bytes], bytes]  # called once, when the reply is delivered


def is_busy(reply: bytes) -> bool:
    """Return whether a reply is the BUSY error of an engine that is running a script."""
    return reply.startswith(b"-BUSY ")


class Rewritten:
    """A wrapper that rewrites the reply to one command before passing it on to its recipient. `rewrite` is a
    function, or for EXEC a mapping from positions in the reply array to functions."""

    __slots__ = ("_queued", "_rewrite", "receiver")

    def __init__(
        self, receiver: Receiver, rewrite: Rewrite | Mapping[int, Rewrite], queued: Queued | None = None
    ) -> None:
        """Wrap `receiver` so that its reply passes through `rewrite` first.

        `queued` is used only for EXEC. It holds the first error that the engine returned for a queued
        command. That error is reported as the reason for EXECABORT.
        """
        self.receiver = receiver
        self._rewrite = rewrite
        self._queued = queued

    def deliver(self, data: bytes, count: int) -> None:
        assert count == 1, "one receiver, one reply"
        rewrite = self._rewrite
        if self._queued is not None and self._queued.refusal and data.startswith(b"-EXECABORT "):
            data = ABORTED + self._queued.refusal[1:]
        self.receiver.deliver(rewrite(data) if callable(rewrite) else rewrite_elements(data, rewrite), 1)


def rewrite_elements(reply: bytes, rewrites: Mapping[int, Rewrite]) -> bytes:
    """Rewrite the elements of an EXEC reply, each with the function that `rewrites` has for its position. If
    the whole reply is a BUSY error, it becomes EXECABORT."""
    if is_busy(reply):
        return ABORTED + reply[1:]
    return change_elements(reply, lambda place, one: rewrites.get(place, bytes)(one)) if rewrites else reply


def change_elements(reply: bytes, change: Callable[[int, bytes], bytes]) -> bytes:
    """Replace each element of an array reply with `change(position, element)`; b"" drops the element. Other
    replies stay unchanged."""
    if reply[:1] != b"*":
        return reply
    position = reply.index(b"\r\n") + 2
    count, pieces = int(reply[1 : position - 2]), list[bytes]()
    while position < len(reply):
        end = reply_end(reply, position)
        pieces.append(change(len(pieces), reply[position:end]))
        position = end
    return b"*%d\r\n%b" % (count - pieces.count(b""), b"".join(pieces))


def change_text(reply: bytes, change: Callable[[bytes], bytes]) -> bytes:
    """Apply `change` to the text of a bulk or verbatim string reply. Other replies stay unchanged."""
    if reply[:1] not in (b"$", b"=") or reply[1:2] == b"-":
        return reply
    body, start = reply.partition(b"\r\n")[2][:-2], len(b"txt:") if reply[:1] == b"=" else 0
    body = body[:start] + change(body[start:])
    return b"%b%d\r\n%b\r\n" % (reply[:1], len(body), body)


def change_pairs(
    reply: bytes, change: Callable[[bytes, bytes, bytes], bytes], more: Sequence[bytes] = ()
) -> bytes:
    """Rewrite a reply of name-value pairs: an array in RESP2, a map in RESP3.

    `change` takes the name, the encoded name and the encoded value. It returns the encoded pair, or b"" to
    drop it. `more` holds encoded pairs to put in front.
    """
    if reply[:1] not in (b"*", b"%"):
        return reply  # an error
    pieces, at = [*more], reply.index(b"\r\n") + 2
    while at < len(reply):
        value_at = reply_end(reply, at)
        end = reply_end(reply, value_at)
        head = reply[at:value_at]
        pieces.append(change(head.split(b"\r\n")[1], head, reply[value_at:end]))
        at = end
    count = sum(map(bool, pieces)) * (2 if reply[:1] == b"*" else 1)
    return b"%b%d\r\n%b" % (reply[:1], count, b"".join(pieces))
