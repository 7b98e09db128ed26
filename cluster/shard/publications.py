"""PUBLISH reaches the subscribers of the whole cluster, as in Redis Cluster, whatever sends it: a client, a
transaction or a script.

The engine tells the subscribers of its own shard, on all its nodes: PUBLISH is in the effect stream. From
there the primary takes it when it is committed, and tells the other shards' primaries, which say it to their
engines.
"""

import re
from collections.abc import Iterator
from typing import Final

import hiredis

from azimuth.cluster.shard.stream import HEADER_BYTES

_PIECE_BYTES: Final = 16 << 10  # hiredis moves what is left of its buffer again and again
_PUBLISH: Final = re.compile(rb"\*3\r\n\$7\r\n(?i:publish)\r\n")  # or a value that looks like it


def publications_in(payload: bytes) -> Iterator[tuple[bytes, bytes]]:
    """Channel and message of each PUBLISH in an EFFECTS entry."""
    if _PUBLISH.search(payload) is None:
        return
    effects, reader = payload[HEADER_BYTES:], hiredis.Reader()
    for begin in range(0, len(effects), _PIECE_BYTES):
        reader.feed(effects[begin : begin + _PIECE_BYTES])
        while (command := reader.gets()) is not False:
            if len(command) == 3 and command[0].upper() == b"PUBLISH":
                yield command[1], command[2]
