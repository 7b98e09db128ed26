-- HLEN counts the expired fields that are still stored, HKEYS does not. A script cannot find out its own
-- database, so only a command that runs `alone` may select another one.
-- luacheck: read globals in_chunks is_refused lacks last_options too_large
include('../options.lua')
local function rewrite(run, words, alone)
  if is_refused(words, 3) then return run(unpack(words)) end
  local from, to, option = words[2], words[3], last_options(words, 4, {db = 1}).db
  local database = option and words[option.last]
  local refusal = lacks(words, {'type', from})
  if not refusal and redis.call('type', from).ok ~= 'hash' then return run(unpack(words)) end
  refusal = refusal or lacks(words, {'hlen', from}, {'hkeys', from})
  if refusal then return nil, refusal end
  local fields = redis.call('hkeys', from)
  if #fields == redis.call('hlen', from) then return run(unpack(words)) end
  if database and not alone then
    return nil, 'ERR The hash has expired fields that are not removed yet: send COPY with DB \z
      outside a script'
  end
  refusal = lacks(words, {'hget', from, ''}, {'hpexpiretime', from, 'fields', 1, ''}, {'pexpiretime', from},
    {'del', to}, {'hset', to, '', ''}, {'hpexpireat', to, 0, 'fields', 1, ''}, {'pexpireat', to, 0})
    or database and lacks(words, {'select', database})
  if refusal then return nil, refusal end
  local items, times, key_time = {}, {}, redis.call('pexpiretime', from)
  for at, field in ipairs(fields) do
    items[2 * at - 1], items[2 * at] = field, redis.call('hget', from, field)
    times[at] = redis.call('hpexpiretime', from, 'fields', 1, field)[1]
  end
  refusal = too_large(words, items, 64 + #tostring(to), fields)
  if refusal then return nil, refusal .. 'retry when its expired fields are removed' end
  local reply = run(unpack(words))
  if reply ~= 1 then return reply end
  if database then redis.call('select', database) end
  redis.call('del', to)
  in_chunks('hset', to, items)
  for at, field in ipairs(fields) do
    if times[at] >= 0 then redis.call('hpexpireat', to, ('%.0f'):format(times[at]), 'fields', 1, field) end
  end
  if key_time >= 0 then redis.call('pexpireat', to, ('%.0f'):format(key_time)) end
  return reply
end
