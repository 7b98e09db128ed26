"""Runs commands that may or may not write on a primary that refuses writes, as a replica's engine would.

Such a primary follows another server (migration/). Its engine is writable, so a script is sent in its
read-only form, in which the engine refuses the script's writes.
"""

from functools import partial
from typing import Final

from azimuth.cluster.errors import ReadOnly
from azimuth.cluster.front.lanes.reply_rewriting import Rewrite

# They change no key in the form in which the node sends them.
ALLOWED: Final = frozenset({"eval", "evalsha", "fcall", "pfcount", "publish"})
_REFUSALS: Final = (
    b"-ERR Write commands are not allowed from read-only scripts",
    b"-ERR Can not execute a script with write flag",
)


def write_refused(reason: str) -> ReadOnly:
    """Return the error for a client's write. It begins like a replica's, which some clients look for."""
    return ReadOnly(f"You can't write against a read only replica: {reason}")


def as_read_only_script(raw: bytes, rewrite: Rewrite | None, reason: str) -> tuple[bytes, Rewrite]:
    """Turn the encoded EVAL, EVALSHA or FCALL `raw` into its `_RO` form. Also returns a function that applies
    `rewrite` to the reply, or replaces the engine's refusal of a write with READONLY."""
    count, _, name, rest = raw.split(b"\r\n", 3)
    return b"%b\r\n$%d\r\n%b_RO\r\n%b" % (count, len(name) + 3, name, rest), partial(_reply, rewrite, reason)


def _reply(rewrite: Rewrite | None, reason: str, reply: bytes) -> bytes:
    if reply.startswith(_REFUSALS):
        return write_refused(reason).resp()
    return reply if rewrite is None else rewrite(reply)
