-- Runs a write command and sets its key's expiry, atomically. A user who may not do both writes nothing.
if not (redis.acl_check_cmd('__COMMAND__', KEYS[1], unpack(ARGV))
    and redis.acl_check_cmd('EXPIRE', KEYS[1], '1')) then
  return redis.error_reply('NOPERM this user may not run __COMMAND__ and EXPIRE')
end
local reply = redis.call('__COMMAND__', KEYS[1], unpack(ARGV))
redis.call('EXPIRE', KEYS[1], __TTL_S__)
return reply
