"""Removes the keys of a failed restore from a shard, but only while no client has written to that shard.

Comparing values cannot show that a key belongs to the restore: a client may have written the same value, or
added a member that was already there. So the engine's command statistics decide. The shard was empty. If its
engine has since executed exactly as many write commands as the restore sent, every key is the restore's.

One script compares the count and removes a batch of keys, so no client can write in between. Every doubt
makes the counts differ, and then the keys stay: a lost reply, a failover, a restart of the engine.

Libraries of functions are never removed, because a script cannot do that.
"""

from dataclasses import dataclass
from typing import Final

from azimuth.cluster.backups.commands.restore.shard_link import Words
from azimuth.cluster.lua_files import load_lua

_READ: Final = load_lua(__file__, "read_write_count.lua").decode()
_REMOVE: Final = load_lua(__file__, "remove_keys.lua").decode()


@dataclass(slots=True)
class WriteCount:
    """The number of write commands that a shard's engine has executed. A restore compares the actual number
    with the expected one to detect writes by clients."""

    primary: bytes  # identifies one engine process during one period as primary
    writes: int


def read_count(key: bytes) -> Words:
    """Return an EVAL command that replies with the engine's identity and the number of write commands that it
    has executed. `key` only routes the command to a shard."""
    return ("EVAL", _READ, 1, key)


def remove_batch(key: bytes, expected: WriteCount, cursor: bytes, keys_max: int) -> Words:
    """Build an EVAL command that deletes one batch of keys, to roll back a failed restore.

    The script scans from `cursor`, and replies with the next cursor and the number of deleted keys. `key` is
    used only to route the command to a shard.

    `expected` is the number of writes that the engine should have executed if no client has written. If the
    actual number differs, the script deletes nothing and replies with an empty list.
    """
    return ("EVAL", _REMOVE, 1, key, expected.primary, expected.writes, cursor, keys_max)
