if redis.call('TYPE', KEYS[1]).ok == 'string' then
return redis.call('RESTORE', KEYS[1], 0, redis.call('GET', KEYS[1]), 'REPLACE') end
