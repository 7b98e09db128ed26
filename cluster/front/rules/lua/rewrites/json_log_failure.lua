-- The end of a rewrite. It runs the update `words`, and logs the whole document `key` if the update fails.
-- luacheck: read globals key words
local reply = redis.pcall(unpack(words))
if type(reply) ~= 'table' or not reply.err then return reply end
local document = redis.pcall('json.get', key)
if type(document) == 'string' and redis.pcall('json.set', key, '$', document).err then
  local expiry = ('%.0f'):format(math.max(0, redis.call('pexpiretime', key)))
  redis.call('restore', key, expiry, redis.call('dump', key), 'replace', 'absttl')
end
return nil, reply.err
