"""Limits how many of a client's pipelined reads are in flight, by the size of its recent replies.

The node must take every reply from a shared lane, whether or not its client reads. Without this window, a
pipeline of reads of large values would pile up in the node, and a client that merely reads more slowly than
the engine writes would exceed the memory budget. As in TCP's slow start, the window begins with one read and
doubles with each round of small replies. The memory budget sets how many bytes a full window may return.

So that the first pipeline of a connection needs few rounds, clients may send some extra reads beyond their
windows. All clients share that allowance, because many of them may begin at once. Writes are limited only by
their own size: their replies are usually small.
"""

from typing import Final

INFLIGHT_MAX: Final = 1024
# A client with at most this window has had too few replies to predict the next. Assuming that it is large
# keeps the first replies of many clients from waiting together for one ROLE (`ClientLane.expect_reply`).
NEW_CLIENT_WINDOW: Final = 8
NEW_CLIENT_REPLY_BYTES: Final = 128 << 10


def next_window(window: int, replies: int, size: int, bytes_max: int) -> int:
    """Return the number of commands in flight from which a read waits, after `replies` replies with `size`
    bytes in all have arrived. A full window is expected to return at most `bytes_max`."""
    window = min(window + replies, INFLIGHT_MAX)
    return window if size * window <= bytes_max * replies else max(1, bytes_max * replies // size)
