-- Replaces the string KEYS[1] with the value whose DUMP payload it holds. ARGV[1] is the channel that marks a
-- slot move's writes on the shard's primary, and is empty elsewhere. The other arguments are for RESTORE.
local key, is_primary = KEYS[1], ARGV[1] ~= ''
redis.call('SELECT', 0)
if not is_primary and redis.call('TYPE', key).ok ~= 'string' then return end
if is_primary then redis.set_repl(redis.REPL_NONE) end
local is_restored, failure = pcall(function()
  local payload = redis.call('GET', key) or ''
  redis.call('SET', key, '') -- frees one copy of the payload
  redis.call('RESTORE', key, 0, payload, 'REPLACE', unpack(ARGV, 2))
end)
collectgarbage()
if is_restored then return end
if is_primary then
  redis.set_repl(redis.REPL_ALL)
  redis.call('SPUBLISH', ARGV[1], '')
  redis.call('UNLINK', key)
end
return redis.error_reply(type(failure) == 'table' and failure.err or failure)
