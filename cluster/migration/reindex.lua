-- ARGV: 1 if only the key's own expiry time matters. The margin of five seconds is for replicas, which apply
-- the renewal later. A float is multiplied by 1, because parsing its text may change the last digit.
local key = KEYS[1]
local at, now = redis.call('PEXPIRETIME', key), redis.call('TIME')[1] * 1000
if ARGV[1] == '1' and (at < 0 or at > now + 5000) then return end
local kind, field = redis.call('TYPE', key).ok, 'azimuth:reindex'
if kind == 'hash' and redis.call('HSETNX', key, field, '') == 1 then redis.call('HDEL', key, field) end
if kind ~= 'ReJSON-RL' then return end
local root = redis.call('JSON.TYPE', key)
if root == 'object' then redis.pcall('JSON.MERGE', key, '$', '{}') return end
if root == 'array' then redis.pcall('JSON.ARRTRIM', key, '$', 0, -1) return end
if root == 'string' then redis.pcall('JSON.STRAPPEND', key, '$', '""') return end
local text = redis.call('JSON.GET', key)
if root == 'number' and text:find('%D') then redis.pcall('JSON.NUMMULTBY', key, '$', 1) return end
redis.pcall('JSON.SET', key, '$', text)
