-- ARGV: the strategy, "maxlen" or "minid", the threshold. XTRIM removes the entries before the first one that
-- stays, because XDEL would also change how the groups' lag is computed.
-- luacheck: read globals acknowledge_everywhere delivered is_referenced key sortable
include('stream_helpers.lua')
local length, from, is_oldest = redis.call('xlen', key), '-', true
local to = ARGV[1] == 'acked' and delivered or '+'
while ARGV[2] == 'minid' or length > tonumber(ARGV[3]) do
  local entry = redis.call('xrange', key, from, to, 'count', 1)[1]
  if not entry or ARGV[2] == 'minid' and sortable(entry[1]) >= sortable(ARGV[3]) then break end
  if ARGV[1] == 'acked' and is_referenced(entry[1]) then
    is_oldest = false
  else
    acknowledge_everywhere(entry[1])
    length = length - 1
    if is_oldest then redis.call('xtrim', key, 'maxlen', length) else redis.call('xdel', key, entry[1]) end
  end
  if entry[1] == '18446744073709551615-18446744073709551615' then break end
  from = '(' .. entry[1]
end
