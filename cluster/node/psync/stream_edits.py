"""The only changes that a follower's stream gets: masked messages, and older versions in DUMP payloads.

No change alters a length, because followers count offsets. Most effects need none, and are not parsed.
"""

import re
from typing import Final

import hiredis

from azimuth.cluster.node.psync.compatibility import relabel_payload
from azimuth.cluster.node.psync.unsupported import CANDIDATE, Follower, check_payload, check_write

# Quick filters; values can match too.
_PUBLISH: Final = re.compile(rb"\$[78]\r\n(?i:s?publish)\r\n")
_RESTORE: Final = re.compile(rb"\$7\r\n(?i:restore)\r\n")
_PIECE_BYTES: Final = 16 << 10  # hiredis moves the rest of its buffer after every command


def edit_effects(effects: bytes, follower: Follower, *, masks_messages: bool) -> bytes:
    """Return `effects`, which must be whole commands, as `follower` receives them.

    `masks_messages` overwrites the channel and message of PUBLISH and SPUBLISH with dashes. Payloads get the
    oldest version that fits (compatibility.py). Raises UnsupportedWrite if the follower may be unable to
    apply a command.
    """
    server = follower.server
    if not (
        (masks_messages and _PUBLISH.search(effects))
        or (_RESTORE if server is None else CANDIDATE).search(effects)
    ):
        return effects
    reader, edited = hiredis.Reader(), []
    for start in range(0, len(effects), _PIECE_BYTES):
        reader.feed(effects[start : start + _PIECE_BYTES])
        while (words := reader.gets()) is not False:
            if server is not None:
                check_write(server, words)
            if masks_messages and words[0].lower() in (b"publish", b"spublish"):
                words[1:] = [b"-" * len(word) for word in words[1:]]
            relabel_payload(words)
            if words[0].lower() == b"restore":
                check_payload(follower, words[3])
            edited.append(hiredis.pack_command(tuple(words)))
    result = b"".join(edited)
    assert len(result) == len(effects), "the engine encodes effects in the strict form"
    return result
