-- ARGV: the most matches to list, 1 if expired ones must then be deleted, the index, the query, and options.
-- Returns the reply to FT.SEARCH as one string, which is much shorter than in RESP3.
local function search(count)
  return redis.pcall('FT.SEARCH', ARGV[3], ARGV[4], 'LIMIT', 0, count, 'WITHCOUNT', 'TIMEOUT', 3000,
    unpack(ARGV, 5))
end
local count_max = tonumber(ARGV[1])
local found = search(math.min(count_max, 1000))
if not found.err and found[1] > count_max then
  return redis.error_reply('ERR meanwhile a query may match at most ' .. count_max .. ' of its documents')
end
if not found.err and found[1] >= #found then found = search(found[1]) end
if found.err then return found end
for at = 2, ARGV[2] == '1' and #found or 0, 4000 do
  redis.call('EXISTS', unpack(found, at, math.min(at + 3999, #found)))
end
return cmsgpack.pack(found)
