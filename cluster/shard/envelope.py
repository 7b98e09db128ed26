"""The tagged envelope of side messages and log records. The tag is the name of a feature (node/features.py).

A side message travels in gossip, and a log record is the payload of a RECORD entry.
"""

from typing import NamedTuple

import msgpack


class Envelope(NamedTuple):
    """A message or record, whose `body` only the feature named by `tag` can decode."""

    tag: str
    body: bytes

    def encode(self) -> bytes:
        packed: bytes = msgpack.packb(self)
        return packed


def decode_envelope(data: bytes) -> Envelope:
    """Decode the payload of a RECORD entry. Raises ValueError if it is malformed."""
    parts = msgpack.unpackb(data)  # a `match` with class patterns would take four times as long
    if type(parts) is list and len(parts) == 2 and type(parts[0]) is str and type(parts[1]) is bytes:
        return Envelope(*parts)
    raise ValueError("not a tag and a body")
