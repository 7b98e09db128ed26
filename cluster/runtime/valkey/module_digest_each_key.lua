-- luacheck: read globals hashes
include('module_hashes.lua')
local found = {}
for at, key in ipairs(KEYS) do
  local hash = hashes[redis.call('type', key).ok]
  found[at] = hash and hash(key) or ''
end
return found
