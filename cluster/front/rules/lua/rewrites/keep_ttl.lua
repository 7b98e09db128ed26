-- The engine logs an HDEL of the expired fields first. If the hash has no others, that deletes the key on a
-- replica, and its expiry time with it. Lua cannot pass more than 8,000 arguments.
-- luacheck: read globals is_refused lacks last_options
include('../options.lua')
local function rewrite(run, words)
  local key, keeps = words[2], last_options(words, 3, {ex = 1, px = 1, exat = 1, pxat = 1}).keepttl
  if keeps and #words > 7807 then
    return nil, 'ERR HSETEX with KEEPTTL takes at most 3900 fields: send them in several commands'
  end
  if not keeps or is_refused(words, 6) then return run(unpack(words)) end
  local refusal = lacks(words, {'hlen', key}, {'hkeys', key})
  if refusal then return nil, refusal end
  local stored = redis.pcall('hlen', key)
  if type(stored) ~= 'number' or stored == 0 or stored > #words or #redis.call('hkeys', key) > 0 then
    return run(unpack(words))
  end
  refusal = lacks(words, {'pexpiretime', key}, {'pexpireat', key, 0})
  if refusal then return nil, refusal end
  local reply, key_time = run(unpack(words)), redis.call('pexpiretime', key)
  if reply == 1 and key_time >= 0 then redis.call('pexpireat', key, ('%.0f'):format(key_time)) end
  return reply
end
