"""Extracts PUBLISH commands from the effect stream, so that they can be forwarded to other shards.

As in Redis Cluster, a message reaches subscribers in the whole cluster, whether a client, a transaction or a
script published it. PUBLISH is part of the effect stream, so the engines deliver it on all nodes of the same
shard. Once it is committed, the primary forwards it to the other shards' primaries, which publish it on their
engines.
"""

import re
from collections.abc import Iterator
from typing import Final

import hiredis

from azimuth.cluster.shard.stream import HEADER_BYTES

# Feed hiredis small pieces, because it repeatedly moves the rest of its buffer
_PIECE_BYTES: Final = 16 << 10
_PUBLISH: Final = re.compile(rb"\*3\r\n\$7\r\n(?i:publish)\r\n")  # a quick filter; values can match too


def publications_in(payload: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Yield the channel and message of each PUBLISH among the replicated commands in a log entry's
    payload."""
    if _PUBLISH.search(payload) is None:
        return
    effects, reader = payload[HEADER_BYTES:], hiredis.Reader()
    for begin in range(0, len(effects), _PIECE_BYTES):
        reader.feed(effects[begin : begin + _PIECE_BYTES])
        while (command := reader.gets()) is not False:
            if len(command) == 3 and command[0].upper() == b"PUBLISH":
                yield command[1], command[2]
