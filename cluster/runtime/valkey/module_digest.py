"""Digests of the values of modules that DEBUG DIGEST does not see: JSON documents, filters and sketches.

The script here hashes each such key with its content. The hashes are combined with XOR, as the engine
combines its own, so the digests of several shards still add up to that of their union. Without such keys the
result is zero, and the digest is the engine's.

RedisJSON does not parse every float exactly. Loading a file can change the last digit of a number, and
loading it again can change it further. So an engine that is about to save can hash each document as the next
engine will load it, and the two digests are then exactly equal.

The commands are for engines without clients. Left out: the values of other modules, and values with an expiry
time. Redis shows no command a key that has expired since, so a file's digest would change with time.
"""

from collections.abc import Sequence
from typing import Final

JSON: Final = b"ReJSON-RL"
BLOOM: Final = b"MBbloom--"
CUCKOO: Final = b"MBbloomCF"
SKETCH: Final = b"CMSk-TYPE"
TYPES: Final = (JSON, BLOOM, CUCKOO, SKETCH)  # as TYPE names them
DUMP_TRAILER_BYTES: Final = 10  # the RDB version and a checksum

# Equal values have equal DUMP payloads only without compression, because LZF starts from uninitialized
# memory.
COMPRESSION_OFF: Final = (b"CONFIG", b"SET", b"rdbcompression", b"no")
COMPRESSION_ON: Final = (b"CONFIG", b"SET", b"rdbcompression", b"yes")

# Filters are read in chunks, because they may be too large to copy. SCANDUMP omits an empty cuckoo filter.
_HASHES: Final = b"""
redis.set_repl(redis.REPL_NONE)
local function filter(family, key)
  local hash, cursor = family == 'cf' and redis.call('cf.debug', key) or '', 0
  repeat
    local chunk = redis.call(family .. '.scandump', key, ('%%.0f'):format(cursor))
    cursor, hash = chunk[1], redis.sha1hex(hash .. redis.sha1hex(chunk[2] or ''))
  until cursor == 0
  return hash
end
local function dumped(key) return redis.sha1hex(redis.call('dump', key):sub(1, -1 - %d)) end
local documents = {['as stored'] = dumped}
documents['as saved'] = function(key)
  local copy = '\\0azimuth.digest'
  while redis.call('exists', copy) == 1 do copy = copy .. '+' end
  redis.call('restore', copy, 0, redis.call('dump', key))
  local hash = dumped(copy)
  redis.call('del', copy)
  return hash
end
documents['without floats'] = function(key)
  return redis.sha1hex((redis.call('json.get', key):gsub('%%f[%%d]%%d+[.e][-+e%%d]+', '')))
end
local hashes = {
  ['%b'] = documents[ARGV[1]],
  ['%b'] = function(key) return filter('bf', key) end,
  ['%b'] = function(key) return filter('cf', key) end,
  ['%b'] = dumped,
}
""" % (DUMP_TRAILER_BYTES, *TYPES)
_OF_ALL_KEYS: Final = b"""
local function has(command) return (pcall(redis.acl_check_cmd, command, 'key', 'item')) end
if not (has('json.get') or has('bf.add')) then return '0' end
local sum = {0, 0, 0, 0, 0}
for database in redis.call('info', 'keyspace'):gmatch('db(%d+):') do
  redis.call('select', database)
  local cursor, seen = '0', {}
  repeat
    local page = redis.call('scan', cursor, 'count', 1000)
    cursor = page[1]
    for _, key in ipairs(page[2]) do
      local hash = hashes[redis.call('type', key).ok]
      if hash and not seen[key] and redis.call('pexpiretime', key) == -1 then
        seen[key], hash = true, redis.sha1hex(database .. ' ' .. hash(key) .. key)
        for at = 1, 5 do sum[at] = bit.bxor(sum[at], tonumber(hash:sub(8 * at - 7, 8 * at), 16)) end
      end
    end
  until cursor == '0'
end
for at = 1, 5 do sum[at] = bit.tohex(sum[at]) end
return table.concat(sum)
"""
_OF_EACH_KEY: Final = b"""
local found = {}
for at, key in ipairs(KEYS) do
  local hash = hashes[redis.call('type', key).ok]
  found[at] = hash and hash(key) or ''
end
return found
"""


def digest_commands(*, as_saved: bool) -> list[tuple[str, ...]]:
    """Return three commands, of which the second returns the digest of the modules' values in hex. With
    `as_saved`, it is the digest of an engine that has loaded these values from a file."""
    return _commands(_OF_ALL_KEYS, (), b"as saved" if as_saved else b"as stored")


def value_digest_commands(keys: Sequence[bytes]) -> list[tuple[str, ...]]:
    """Return three commands, of which the second returns a digest for each of `keys`, whose names are ASCII.
    The digest is empty unless the value is a module's, and ignores the floats of a document."""
    return _commands(_OF_EACH_KEY, keys, b"without floats")


def _commands(script: bytes, keys: Sequence[bytes], documents: bytes) -> list[tuple[str, ...]]:
    call = (b"EVAL", _HASHES + script, b"%d" % len(keys), *keys, documents)
    return [tuple(map(bytes.decode, words)) for words in (COMPRESSION_OFF, call, COMPRESSION_ON)]


def combined(engine_digest: str, module_digest: bytes) -> str:
    """Return the digest of all data, given the replies to DEBUG DIGEST and to the script."""
    return f"{int(engine_digest, 16) ^ int(module_digest, 16):040x}"
