-- luacheck: read globals in_chunks is_refused lacks last_options too_large
include('../options.lua')
local function rewrite(run, words)
  local stores, seen = words[1]:lower() == 'zrangestore', last_options(words, 6, {limit = 2})
  local to, from = words[2], words[stores and 3 or 2]
  local from_end = seen.limit and tostring(words[seen.limit.first + 1]):find('^-')
  local is_safe = stores and (seen.withscores or not (seen.bylex or from_end))
  if is_safe or is_refused(words, 4, not stores and 4) then return run(unpack(words)) end
  local refusal = lacks(words, {'zrange', from, 0, 0}, {'zscore', from, ''})
  if refusal then return nil, refusal end
  local function score(member)
    local found = redis.call('zscore', from, member)
    return type(found) == 'table' and ('%.17g'):format(found.double) or found
  end
  local lowest = redis.pcall('zrange', from, 0, 0)[1]
  if not lowest or not from_end and score(lowest) == score(redis.call('zrange', from, -1, -1)[1]) then
    return run(unpack(words))
  end
  local members, items = stores and redis.pcall('zrange', unpack(words, 3))
    or redis.pcall('zrange', from, words[3], words[4], 'bylex'), {}
  if members.err then return run(unpack(words)) end
  refusal = too_large(words, members, 48 + #tostring(to) / 2000)
  refusal = refusal and refusal .. 'use a smaller range'
    or stores and lacks(words, {'del', to}, {'zadd', to, 0, ''})
    or not stores and lacks(words, {'zrem', to, ''})
  if refusal then return nil, refusal end
  if not stores then in_chunks('zrem', to, members) return #members end
  for at, member in ipairs(members) do items[2 * at - 1], items[2 * at] = score(member), member end
  local reply = #members > 0 and run(unpack(words)) or 0
  if type(reply) ~= 'number' then return reply end
  redis.call('del', to)
  in_chunks('zadd', to, items)
  return #members
end
