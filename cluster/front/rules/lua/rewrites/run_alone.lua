-- luacheck: read globals rewrites
local reply, refusal = rewrites[ARGV[1]:lower()](redis.pcall, ARGV, true)
if refusal then return {err = refusal} end
if type(reply) == 'table' and reply.err then
  reply.err = reply.err:gsub('^ERR ACL failure in script:', 'NOPERM')
end
return reply
