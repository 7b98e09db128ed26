-- ARGV: the strategy, "1" if only entries that the group has acknowledged now are deleted, the group, the ids
-- luacheck: read globals acknowledge_everywhere is_referenced key
include('stream_helpers.lua')
for at = 4, #ARGV do
  local id = ARGV[at]
  if ARGV[2] ~= '1' or redis.call('xack', key, ARGV[3], id) == 1 then
    if ARGV[1] == 'delref' then acknowledge_everywhere(id) end
    if ARGV[1] ~= 'acked' or not is_referenced(id) then redis.call('xdel', key, id) end
  end
end
