-- The sign of a zero score depends on the encoding of the set (runtime/valkey/negative_zero.py).
local flat = redis.call('ZRANGE', KEYS[1], ARGV[1], ARGV[2], 'WITHSCORES')
for at = 2, #flat, 2 do if flat[at] == '-0' then flat[at] = '0' end end
return flat
