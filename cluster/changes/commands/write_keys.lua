-- Gives keys their old values, and returns the new state of each, or its error. ARGV has three words for each
-- key: its stream details as last read, its expiry time or 0, and its payload, which is empty to delete it.
-- A further key is a complete large value, which becomes the only key. Returns null if a stream has changed.
-- luacheck: read globals state stream_details
include('key_state.lua')
local count, states = #ARGV / 3, {}
for at = 1, count do
  local details = ARGV[3 * at - 2]
  if details ~= '' and stream_details(KEYS[at]) ~= details then return false end
end
if #KEYS > count then
  redis.call('RENAME', KEYS[2], KEYS[1])
  if ARGV[2] == '0' then redis.call('PERSIST', KEYS[1]) else redis.call('PEXPIREAT', KEYS[1], ARGV[2]) end
  return {state(KEYS[1], 0)}
end
for at, key in ipairs(KEYS) do
  local expiry, payload = ARGV[3 * at - 1], ARGV[3 * at]
  local reply = payload == '' and redis.pcall('DEL', key)
    or redis.pcall('RESTORE', key, expiry, payload, 'REPLACE', 'ABSTTL')
  states[at] = type(reply) == 'table' and reply.err and reply or state(key, -1)
end
return states
