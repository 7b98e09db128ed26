"""Scores of -0, the only content whose digest depends on how the engine encodes a value.

A sorted set is a skiplist, which keeps the sign of zero, or a listpack, which drops it. A set that has shrunk
stays a skiplist until an engine loads it, so saving and loading can turn -0 into 0 and change the digest.
The commands here make that change first, so that digests can be compared exactly. They are for engines
without clients: the change is not replicated.
"""

from typing import Final

from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.runtime.valkey.parameters import PARAMETERS

_NO_LIMIT: Final = 1 << 53
# ZADD ignores a score that equals the present one, so a member gets another score first.
_SCRIPT: Final = """
redis.set_repl(redis.REPL_NONE)
local members_max, member_bytes_max = tonumber(ARGV[3]), tonumber(ARGV[4])
local function normalize(key)
  if redis.call('ZCARD', key) > members_max then return end
  local negative, zeros = {}, redis.call('ZRANGEBYSCORE', key, 0, 0, 'WITHSCORES')
  for at = 1, #zeros, 2 do
    if zeros[at + 1] == '-0' then negative[#negative + 1] = zeros[at] end
  end
  if #negative == 0 then return end
  for _, member in ipairs(redis.call('ZRANGE', key, 0, -1)) do
    if #member > member_bytes_max then return end
  end
  for _, member in ipairs(negative) do
    redis.call('ZADD', key, 1, member)
    redis.call('ZADD', key, 0, member)
  end
end
for database = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  redis.call('SELECT', database)
  local cursor = '0'
  repeat
    local page = redis.call('SCAN', cursor, 'COUNT', 1000, 'TYPE', 'zset')
    cursor = page[1]
    for _, key in ipairs(page[2]) do normalize(key) end
  until cursor == '0'
end
"""


def normalize_as_on_load() -> tuple[str | int, ...]:
    """Return an EVAL command that changes scores of -0 to 0 in small sorted sets, as reloading an RDB file
    does. A set is small if it fits the listpack encoding under default parameters."""
    limits = (PARAMETERS[f"zset-max-listpack-{name}"].default for name in ("entries", "value"))
    return ("EVAL", _SCRIPT, 0, 0, DATABASES - 1, *limits)


def normalize_database(database: int) -> tuple[str | int, ...]:
    """Return an EVAL command that changes scores of -0 to 0 in every sorted set of `database`."""
    return ("EVAL", _SCRIPT, 0, database, database, _NO_LIMIT, _NO_LIMIT)
