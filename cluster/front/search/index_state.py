"""The Lua scripts that a shard runs together with a query, to prepare and check the index.

RediSearch answers incompletely without an error in three cases, which the check prevents or detects:

* After a timeout. The check makes timeouts errors.
* While an index is being filled from existing keys. The check reports that.
* A key that has expired stays in the index until it is deleted. If any key has an expiry time, the check
  accesses the keys that the query matches, which deletes the expired ones.

The check and the query run in one transaction, so the reported state is the one that the query saw.
"""

from typing import Final, NamedTuple

import msgpack

from azimuth.cluster.front.search.definition_store import LUA_HELPERS
from azimuth.cluster.front.search.plan import Words

EXPIRY_ROUNDS_MAX: Final = 10  # each deleted match makes room for another, which may have expired too
DELETED_AT_ONCE: Final = 2_000

_STAMP: Final = b"""
local function stamp_of(name)
  for _, term in ipairs(terms(records_of(name))) do
    if term:sub(1, 1) == 's' then return term:sub(2) end
  end
  return ''
end
"""
# ARGV: the index, followed by an FT.SEARCH … NOCONTENT or by nothing.
_CHECK: Final = (
    LUA_HELPERS
    + _STAMP
    + b"""
local info = describe(ARGV[1])
if not info then return '' end
local policy = redis.pcall('FT.CONFIG', 'GET', 'ON_TIMEOUT')
if policy[1] and text(policy[1][2]) ~= 'fail' then redis.call('FT.CONFIG', 'SET', 'ON_TIMEOUT', 'FAIL') end
local function deletes_expired()
  local found, existing = redis.call(unpack(ARGV, 2)), 0
  for at = 2, #found, 4000 do
    existing = existing + redis.call('EXISTS', unpack(found, at, math.min(at + 3999, #found)))
  end
  return existing < #found - 1
end
local is_filling = tonumber(text(info.indexing or info.backfill_in_progress)) ~= 0
if ARGV[2] and not is_filling and redis.call('INFO', 'keyspace'):find('db0:keys=%%d+,expires=[1-9]') then
  for _ = 1, %d do
    local is_valid, has_deleted = pcall(deletes_expired)  -- the query itself will report an error
    if not (is_valid and has_deleted) then break end
  end
end
local name, prefixes = text(info.index_name), {}
for at, prefix in ipairs(as_map(info.index_definition).prefixes or {}) do prefixes[at] = text(prefix) end
local percent = is_filling and math.floor(100 * (tonumber(text(info.percent_indexed)) or 0)) or 100
return cmsgpack.pack({name, stamp_of(name), prefixes, is_filling, percent})
"""
    % EXPIRY_ROUNDS_MAX
)
# ARGV: the index and its stamp. Returns '' if no documents are left, and otherwise a hash of the deleted
# keys.
_DELETE: Final = (
    LUA_HELPERS
    + _STAMP
    + b"""
if stamp_of(ARGV[1]) ~= ARGV[2] then return redis.error_reply('TRYAGAIN The index was changed meanwhile') end
local found = redis.call('FT.SEARCH', ARGV[1], '*', 'NOCONTENT', 'WITHOUTCOUNT', 'TIMEOUT', 0, 'LIMIT', 0, %d)
if #found > 1 then redis.call('UNLINK', unpack(found, 2)) end
return #found > %d and redis.sha1hex(table.concat(found, ' ', 2)) or ''
"""
    % (DELETED_AT_ONCE, DELETED_AT_ONCE)
)


class IndexState(NamedTuple):
    name: bytes  # of the index itself, if the query named an alias
    stamp: bytes  # see `definitions.Index`
    prefixes: Words
    is_filling: bool
    percent_filled: int


def command_to_check(index: bytes, expiry_check: Words) -> Words:
    """Return the command whose reply, a bulk string, `read_state` takes."""
    return b"EVAL_RO", _CHECK, b"0", index, *expiry_check


def read_state(content: bytes) -> IndexState | None:
    """Decode the content of the reply to `command_to_check`. Returns None if there is no such index."""
    if not content:
        return None
    name, stamp, prefixes, is_filling, percent = msgpack.unpackb(content, raw=True, use_list=False)
    return IndexState(name, stamp, prefixes or (b"",), is_filling, percent)


def command_to_delete_documents(index: bytes, stamp: bytes) -> Words:
    """Return the command that deletes some documents of `index`, if it still has `stamp`. The reply is an
    empty string if it has deleted the last ones. It repeats if the documents cannot be deleted."""
    return b"EVAL", _DELETE, b"0", index, stamp
