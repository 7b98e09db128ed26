"""AZIMUTH.CHANGES, with which a forwarder learns the invalidations that a client with CLIENT TRACKING … BCAST
has missed. docs/reference/protocol.md describes the command."""

from collections.abc import Sequence
from typing import Final, NamedTuple

import hiredis

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.resp import (
    encode_array,
    encode_bulk,
    encode_command,
    encode_integer,
    strict_integer,
)

CHANGES: Final = b"AZIMUTH.CHANGES"
INCOMPLETE_MARK: Final = b"azimuth.incomplete"  # the last of the keys, if others may have changed too


class Changes(NamedTuple):
    """A reply to AZIMUTH.CHANGES."""

    position: int  # a log index; each change up to it is in `keys`, or was reported on the same connection
    keys: Sequence[bytes]

    def encode(self) -> bytes:
        return encode_array([encode_integer(self.position), *map(encode_bulk, self.keys)])


def encode_query(since: int | None) -> bytes:
    """Encode the request for the keys that have changed after the log index `since`. With None, it asks only
    for a position."""
    return encode_command([CHANGES] if since is None else [CHANGES, b"%d" % since])


def parse_since(args: Sequence[bytes]) -> int | None:
    """Return the log index in an AZIMUTH.CHANGES command, or None if it has none. Raises Err if the command
    is invalid."""
    if len(args) == 1:
        return None
    since = strict_integer(args[1])
    if len(args) > 2 or since is None or since < 0:
        raise Err("the only argument of AZIMUTH.CHANGES is a log index")
    return since


def parse_changes(reply: bytes) -> Changes | None:
    """Parse the reply to AZIMUTH.CHANGES. Returns None if it is an error."""
    if reply[:1] != b"*":
        return None
    reader = hiredis.Reader()
    reader.feed(reply)
    position, *keys = reader.gets()
    return Changes(position, keys)
