"""Restores a module's value whose DUMP payload is too large for a log entry, at the target of a slot move.

No command builds such a value in parts. So its payload is *staged*: it is appended to a string under the
arriving key's own name, which is hidden, replicated and cleaned up like any arriving key. A script then
replaces the string with the value. The log gets that script instead of its effect, so every engine runs it.

The primary runs the script before it logs it. If RESTORE fails there, a replicated UNLINK comes first, and
the logged script does nothing. It also does nothing after a snapshot that already has the value.
"""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.exact_copy import RESTORE_STAGED, STAGE
from azimuth.cluster.rdb.large_values import VALUE_BYTES_MAX
from azimuth.cluster.slot_moves.effects import PIECE_MARKER
from azimuth.cluster.slot_moves.messages import Command

# The engine must not refuse the script for lack of memory, because it would be logged nevertheless.
_SCRIPT: Final = b"#!lua flags=allow-oom\n" + load_lua(__file__, "restore_staged.lua")
_SET_STRING_LIMIT: Final = (b"CONFIG", b"SET", b"proto-max-bulk-len")
_UNLIMITED: Final = b"%d" % (1 << 40)


def restores_staged(writes: Sequence[Command]) -> bool:
    """Return whether the `writes` of a piece restore a staged payload, which needs a piece of its own."""
    return len(writes) == 1 and writes[0][0] == RESTORE_STAGED


def restore_commands(key: bytes, *options: bytes) -> list[Command]:
    """Return the commands that restore the payload in `key` on all engines. They must not be in a
    transaction, because DEBUG REPLICATE would then precede the script's UNLINK in the log."""
    script = (b"EVAL", _SCRIPT, b"1", key)
    return [(*script, PIECE_MARKER[1], *options), (b"DEBUG", b"REPLICATE", *script, b"", *options)]


def with_appends(writes: Sequence[Command]) -> Sequence[Command]:
    """Return `writes` with an APPEND for each part of a payload. They must run in one transaction, because
    they lift the engine's limit on strings meanwhile. Replicas do not enforce that limit."""
    if not any(command[0] == STAGE for command in writes):
        return writes
    commands = ((b"APPEND", *command[1:]) if command[0] == STAGE else command for command in writes)
    return [(*_SET_STRING_LIMIT, _UNLIMITED), *commands, (*_SET_STRING_LIMIT, b"%d" % VALUE_BYTES_MAX)]
