-- Returns the number of write commands that it executed, and whether the key existed already. The deadline is
-- set in the same step, or it could hit a value that a client has written in between.
if redis.call('EXISTS', KEYS[1]) == 0 then return {0, 0} end
if redis.call('RENAMENX', KEYS[1], KEYS[2]) == 0 then return {1, 1} end
if ARGV[1] == '0' then return {1, 0} end
redis.call('PEXPIREAT', KEYS[2], ARGV[1])
return {2, 0}
