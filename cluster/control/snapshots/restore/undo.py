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

from azimuth.cluster.control.snapshots.restore.shard_link import Words

_COUNT_WRITES: Final = """
local is_write = {['config|resetstat'] = true}
for _, name in ipairs(redis.call('COMMAND', 'LIST', 'FILTERBY', 'ACLCAT', 'write')) do
  is_write[name] = not name:find('^function|')
end
local info, writes = redis.call('INFO', 'server', 'replication', 'commandstats'), 0
for name, calls, failed in info:gmatch('cmdstat_([^:]+):calls=(%d+),[^\\r]*failed_calls=(%d+)') do
  if is_write[name] then writes = writes + calls - failed end
end
local primary = info:match('run_id:(%x+)') .. info:match('master_replid:(%x+)')
"""
_READ: Final = _COUNT_WRITES + "return {primary, writes}"
_REMOVE: Final = (
    _COUNT_WRITES
    + """
if primary ~= ARGV[1] or writes ~= tonumber(ARGV[2]) then return {} end
local page = redis.call('SCAN', ARGV[3], 'COUNT', ARGV[4])
for _, key in ipairs(page[2]) do redis.call('UNLINK', key) end
return {page[1], #page[2]}
"""
)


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
