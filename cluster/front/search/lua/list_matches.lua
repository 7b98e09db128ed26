-- ARGV: the served slots, the most matches to read, the number of neighbors or 0, the index, the query before
-- and after its KNN count, and options. Returns the served matches, and whether there are others.
-- luacheck: read globals served_keys
include('served_keys.lua')
local count_max, neighbors = tonumber(ARGV[2]), tonumber(ARGV[3])
local count = neighbors > 0 and 2 * neighbors or math.min(1000, count_max)
while count <= count_max do
  local query = ARGV[5] .. (neighbors > 0 and count or '') .. ARGV[6]
  local found = redis.pcall('FT.SEARCH', ARGV[4], query, 'LIMIT', 0, count, 'WITHCOUNT', 'TIMEOUT', 3000,
    unpack(ARGV, 7))
  if found.err then return found end
  if neighbors > 0 then
    local keys = {}
    for _, key in ipairs(served_keys(found, ARGV[1])) do
      if #keys < neighbors and redis.call('EXISTS', key) == 1 then keys[#keys + 1] = key end  -- or expired
    end
    if #keys == neighbors or found[1] < count then return cmsgpack.pack({keys, true}) end
    count = count < count_max and math.min(4 * count, count_max) or math.huge
  elseif found[1] <= count then
    local keys = served_keys(found, ARGV[1])
    return cmsgpack.pack({keys, #keys < found[1]})
  else
    count = found[1]
  end
end
return redis.error_reply('ERR meanwhile a query may match at most ' .. count_max .. ' of its documents')
