if redis.call('LLEN', KEYS[1]) == tonumber(ARGV[1]) then
return redis.call('RPUSH', KEYS[1], unpack(ARGV, 2)) end
