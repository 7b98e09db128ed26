"""Extracts PUBLISH commands from the effect stream, so that they can be forwarded to other shards.

As in Redis Cluster, a message reaches subscribers in the whole cluster, whether a client, a transaction or a
script published it. PUBLISH is part of the effect stream, so the engines deliver it on all nodes of the same
shard. Once it is committed, the primary forwards it to the other shards' primaries, which publish it on their
engines.

A primary spells the command for such a copy as `COPY`. The engine keeps the spelling, so every member can see
in the log which messages the shard had to forward. If a client or a script uses that spelling, the node
changes it to upper case.
"""

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from azimuth.cluster.shard.stream import commands_in, decode_header
from azimuth.cluster.types import Offset

COPY: Final = b"PUBLIsH"
LOSS_CHANNEL: Final = b"azimuth.lost-message"  # a shard channel; see node/messages/confirmations.py
RELAY_CHANNEL: Final = b"azimuth.relayed"  # a shard channel; see node/messages/relay_positions.py
# Quick filters; values can match too
_OWN_PUBLISH: Final = re.compile(rb"\*3\r\n\$7\r\n(?!%b)(?i:publish)\r\n" % COPY)
_ANY_PUBLISH: Final = re.compile(rb"\*3\r\n\$[78]\r\n(?i:s?publish)\r\n")


class LoggedMessage(NamedTuple):
    channel: bytes
    text: bytes
    is_sharded: bool  # of SPUBLISH
    end: Offset  # of its command in the effect stream
    is_copy: bool  # of another shard's message


def has_own_publication(payload: bytes) -> bool:
    """Return whether a log entry's payload may have a PUBLISH that is not a copy. A value that looks like
    such a command counts too."""
    return _OWN_PUBLISH.search(payload) is not None


def messages_in(payload: bytes) -> Iterator[LoggedMessage]:
    """Yield the message of each PUBLISH and SPUBLISH in a log entry's payload."""
    if _ANY_PUBLISH.search(payload) is None:
        return
    end: int = decode_header(payload)[0]
    for command in commands_in(payload):
        end += len(b"*%d\r\n" % len(command)) + sum(len(str(len(word))) + len(word) + 5 for word in command)
        if len(command) == 3 and (name := command[0].upper()) in (b"PUBLISH", b"SPUBLISH"):
            yield LoggedMessage(command[1], command[2], name == b"SPUBLISH", Offset(end), command[0] == COPY)
