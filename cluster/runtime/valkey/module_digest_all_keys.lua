-- luacheck: read globals hashes
include('module_hashes.lua')
local function has(command) return (pcall(redis.acl_check_cmd, command, 'key', 'item')) end
if not (has('json.get') or has('bf.add')) then return '0' end
local sum = {0, 0, 0, 0, 0}
for database in redis.call('info', 'keyspace'):gmatch('db(%d+):') do
  redis.call('select', database)
  local cursor, seen = '0', {}
  repeat
    local page = redis.call('scan', cursor, 'count', 1000)
    cursor = page[1]
    for _, key in ipairs(page[2]) do
      local hash = hashes[redis.call('type', key).ok]
      if hash and not seen[key] and redis.call('pexpiretime', key) == -1 then
        seen[key], hash = true, redis.sha1hex(database .. ' ' .. hash(key) .. key)
        for at = 1, 5 do sum[at] = bit.bxor(sum[at], tonumber(hash:sub(8 * at - 7, 8 * at), 16)) end
      end
    end
  until cursor == '0'
end
for at = 1, 5 do sum[at] = bit.tohex(sum[at]) end
return table.concat(sum)
