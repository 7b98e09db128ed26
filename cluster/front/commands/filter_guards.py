"""Lua that checks the options of new Bloom filters, cuckoo filters and count-min sketches.

RedisBloom allocates whatever size the options ask for, regardless of `maxmemory`. If that fails, it fails on
one node only, or crashes the engine. So the Lua estimates the size first. It also replaces a Bloom filter's
expansion 1 with 2: the module cannot load a filter with 1,000 sub-filters, and if each is twice as large as
the one before, fewer than 64 fit into memory.

module_rewrites.py assigns the Lua to commands.
"""

from collections.abc import Sequence
from itertools import pairwise, takewhile
from typing import Final

from azimuth.cluster.rdb.bloom import BLOOM_ID, EXPANSION_1_REFUSAL

FILTER_BYTES_MAX: Final = 512 << 20  # like the largest string, which one SETRANGE can allocate as well

# `too_big` counts the first growth too if the expansion is large, because a few items can cause it. The
# options do not apply to a key that exists. A user without INFO gets the fixed limit only.
_SIZE: Final = b"""
local function too_big(words, bytes, expansion)
  if expansion > 16 then bytes = bytes * (1 + expansion) end
  if not (bytes > 2 ^ 20) then return end
  local may_look = redis.acl_check_cmd('exists', words[2])
  if may_look and redis.call('exists', words[2]) == 1 then return end
  local needs = (' would allocate %.0f MB'):format(bytes / 2 ^ 20)
    .. (expansion > 16 and ' with its first expansion' or '')
  if bytes > $LIMIT then
    return 'ERR ' .. words[1]:upper() .. needs .. ', and the limit is $MB MB: choose a smaller size, or spread
      the items over several keys'
  end
  if not (may_look and redis.acl_check_cmd('info', 'memory')) then return end
  local info = redis.call('info', 'memory')
  if type(info) == 'table' then info = info.verbatim_string.string end
  local limit = tonumber(info:match('%smaxmemory:(%d+)'))
  local used = info:find('policy:noeviction') and tonumber(info:match('%sused_memory:(%d+)')) or 0
  if limit > 0 and used + bytes > limit then
    return 'OOM ' .. words[1]:upper() .. needs .. ', more than maxmemory allows: choose a smaller size, or add
      memory'
  end
end
""".replace(b"$LIMIT", b"%d" % FILTER_BYTES_MAX).replace(b"$MB", b"%d" % (FILTER_BYTES_MAX >> 20))
# The module recognizes the options of the INSERT commands by their first letters, and those of the RESERVE
# commands at any position. Each sub-filter halves the error rate, which must not reach 0. Lua cannot pass
# more than 8,000 arguments, so many items are inserted in parts.
NEW_FILTER: Final = (
    _SIZE
    + b"""
local function insert_in_parts(run, words, items_at)
  local replies = {}
  for first = items_at + 1, #words, 4000 do
    local part = {unpack(words, 1, items_at)}
    for at = first, math.min(first + 3999, #words) do part[#part + 1] = words[at] end
    local reply = run(unpack(part))
    if reply.err then return reply end
    for _, one in ipairs(reply) do replies[#replies + 1] = one end
    if type(reply[#reply]) == 'table' and reply[#reply].err then break end
  end
  return replies
end
rewrites['bf.reserve'] = function(run, words)
  local name = words[1]:lower()
  local is_bloom, is_insert = name:find('^bf'), name:find('insert')
  local rate, capacity, expansion, bucket, items_at = 0.01, 100, 1, 2
  if not is_insert then
    rate, capacity = tonumber(words[3]) or 0, tonumber(words[is_bloom and 4 or 3]) or 0
  end
  for at = is_insert and 3 or 2, #words do
    local word, number = tostring(words[at]):lower(), tonumber(words[at + 1]) or 0
    if is_insert and word:find('^i') then items_at = at break end
    if name == 'cf.reserve' and at == #words and at > 3 and not tonumber(word) then
      return nil, 'ERR syntax error: each option of CF.RESERVE needs a number'
    elseif is_insert and word:find('^c') then capacity = number
    elseif is_insert and word:find('^er') then rate = number
    elseif word == 'bucketsize' then bucket = math.max(1, number)
    elseif word == 'expansion' or is_insert and word:find('^e') then
      expansion = math.max(expansion, number)
      if is_bloom and tostring(words[at + 1]) == '1' then words[at + 1] = 2 end
    end
  end
  if expansion > 32768 then return nil, 'ERR bad expansion: the limit is 32768' end
  local bytes = 0
  if not is_bloom and capacity >= bucket then
    bytes = bucket * 2 ^ math.ceil(math.log(math.floor(capacity / bucket)) / math.log(2) - 1e-12)
  elseif is_bloom and rate > 0 and rate < 1 then
    if rate < 1e-300 then return nil, 'ERR bad error rate: the minimum is 1e-300' end
    bytes = capacity * -math.log(rate / 2) / math.log(2) ^ 2 / 8
  end
  local refusal = too_big(words, bytes, expansion)
  if refusal then return nil, refusal end
  if items_at and #words > 7000 then return insert_in_parts(run, words, items_at) end
  return run(unpack(words))
end
for name in ('bf.insert cf.reserve cf.insert cf.insertnx'):gmatch('%S+') do
  rewrites[name] = rewrites['bf.reserve']
end
"""
)
NEW_SKETCH: Final = (
    _SIZE
    + b"""
rewrites['cms.initbydim'] = function(run, words)
  local width, depth = tonumber(words[3]) or 0, tonumber(words[4]) or 0
  if words[1]:lower() == 'cms.initbyprob' and width > 0 and depth > 0 then
    width, depth = math.ceil(2 / width), math.ceil(math.log(depth) / math.log(0.5))
  end
  local refusal = width > 0 and too_big(words, 4 * width * depth, 1)
  if refusal then return nil, refusal end
  return run(unpack(words))
end
rewrites['cms.initbyprob'] = rewrites['cms.initbydim']
"""
)
# A header holds the number of sub-filters at byte 9 and the expansion at byte 17. From byte 21, it has 53
# bytes for each sub-filter, which begin with the size to allocate.
BLOOM_HEADER: Final = (
    _SIZE
    + b"""
rewrites['bf.loadchunk'] = function(run, words)
  local header = tostring(words[4])
  if tostring(words[3]) == '1' and #header >= 20 then
    local filters, _, expansion = struct.unpack('<I4I4I4', header, 9)
    if filters < 1 or filters > 900 then return nil, 'ERR A Bloom filter must have 1 to 900 sub-filters' end
    local bytes = 0
    for at = 21, #header - 7, 53 do
      local low, high = struct.unpack('<I4I4', header, at)
      bytes = bytes + low + high * 2 ^ 32
    end
    local refusal = too_big(words, bytes, filters == 1 and expansion or 1)
    if refusal then return nil, refusal end
    if expansion < 2 then words[4] = header:sub(1, 16) .. struct.pack('<I4', 2) .. header:sub(21) end
  end
  return run(unpack(words))
end
"""
)
# Defines `header_too_big`. A header holds the number of buckets at byte 9, the number of sub-filters at byte
# 25, and from byte 33 the bucket size, a retry limit and the expansion.
CUCKOO_HEADER: Final = (
    _SIZE
    + b"""
local function header_too_big(words)
  local header = tostring(words[4])
  if #header < 38 then return end
  local low, high = struct.unpack('<I4I4', header, 9)
  local filters = struct.unpack('<I2', header, 25)
  local bucket, _, expansion = struct.unpack('<I2I2I2', header, 33)
  local bytes = 0
  for number = 0, filters - 1 do bytes = bytes + (low + high * 2 ^ 32) * bucket * expansion ^ number end
  return too_big(words, math.min(bytes, 2 ^ 80), filters == 1 and expansion or 1)
end
"""
)
# For scripts only, because the node checks a client's own RESTORE. rdb/bloom.py describes the payload.
RESTORED_BLOOM: Final = rb"""
rewrites.restore = function(run, words)
  local payload, at = tostring(words[4]), 11
  if payload:sub(1, 10) ~= '\7%b' then return run(unpack(words)) end
  for _ = 1, 3 do
    local first = payload:byte(at + 1) or 0
    at = at + 2 + (first == 129 and 8 or first == 128 and 4 or first >= 64 and 1 or 0)
  end
  if payload:sub(at, at + 1) == '\2\1' then return nil, 'ERR %b' end
  return run(unpack(words))
end
rewrites['restore-asking'] = rewrites.restore
""" % (b"".join(b"\\%d" % byte for byte in BLOOM_ID), EXPANSION_1_REFUSAL.encode())


def has_unusual_options(args: Sequence[bytes]) -> bool:
    """Return whether BF.INSERT, CF.INSERT or CF.INSERTNX has options that the Lua must check. Any other
    filter starts with less than 64 MB. translation.c has the same test."""
    options = takewhile(lambda word: word[:1] not in (b"i", b"I"), args[2:])
    return any(_is_unusual(word[:2].lower(), number) for word, number in pairwise(options))


def _is_unusual(option: bytes, number: bytes) -> bool:
    if option == b"er":
        return len(number) > 10 or bool(number.strip(b"0123456789."))
    if option[:1] == b"e":
        return number == b"1" or len(number) > 1
    return option[:1] == b"c" and len(number) > 7
