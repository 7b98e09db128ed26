-- ARGV: the group, the mode, the delivery count to set or "", "1" for FORCE, the ids
-- luacheck: read globals key pending
include('stream_helpers.lua')
for at = 5, #ARGV do
  local entry, count = pending(ARGV[1], ARGV[at]), ARGV[3]
  if entry or ARGV[4] == '1' then
    local words = {'xclaim', key, ARGV[1], '', 0, ARGV[at], 'time', 0, 'force', 'justid'}
    if count == '' and not entry then count = 0
    elseif count == '' and ARGV[2] == 'silent' and entry[4] < 2 ^ 53 then count = math.max(entry[4] - 1, 0)
    end
    if count ~= '' then words[11], words[12] = 'retrycount', count end
    redis.call(unpack(words))
  end
end
