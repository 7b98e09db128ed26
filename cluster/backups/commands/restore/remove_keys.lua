-- luacheck: read globals primary writes
include('count_writes.lua')
if primary ~= ARGV[1] or writes ~= tonumber(ARGV[2]) then return {} end
local page = redis.call('SCAN', ARGV[3], 'COUNT', ARGV[4])
for _, key in ipairs(page[2]) do redis.call('UNLINK', key) end
return {page[1], #page[2]}
