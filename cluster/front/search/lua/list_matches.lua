-- ARGV: the most matches to list, the index, the query, and options.
-- Returns the reply to FT.SEARCH as one string, which is much shorter than in RESP3. Expired keys are deleted
-- and left out, but the total includes them.
local function search(count)
  return redis.call('FT.SEARCH', ARGV[2], ARGV[3], 'LIMIT', 0, count, 'WITHCOUNT', 'TIMEOUT', 3000,
    unpack(ARGV, 4))
end
local found = search(1000)
if found[1] > tonumber(ARGV[1]) then return redis.error_reply('ERR too many matches') end
if found[1] >= #found then found = search(found[1]) end
if not redis.call('INFO', 'keyspace'):find('db0:keys=%d+,expires=[1-9]') then return cmsgpack.pack(found) end
local existing = {found[1]}
for first = 2, #found, 100 do
  local last = math.min(first + 99, #found)
  local all_exist = redis.call('EXISTS', unpack(found, first, last)) > last - first
  for at = first, last do
    if all_exist or redis.call('EXISTS', found[at]) == 1 then existing[#existing + 1] = found[at] end
  end
end
return cmsgpack.pack(existing)
