-- `run_by_liveness` runs a command separately for its live fields and for the others. The fields are the
-- words from `first` to `last`. Each part keeps all words before and after them.
-- luacheck: ignore 211/run_by_liveness
local function run_by_liveness(run, words, first, last)
  local count = last - first + 1
  if count < 2 or first > 3 and tostring(words[first - 1]) ~= tostring(count) then
    return run(unpack(words))
  end
  local may_read = redis.acl_check_cmd('hexists', words[2], '')
  local groups, filling, total, replies = {}, {}, 0, {}
  for at = first, last do
    local live = may_read and redis.pcall('hexists', words[2], words[at]) == 1
    if not may_read or not filling[live] or #filling[live] == 4000 then
      filling[live] = {}
      groups[#groups + 1] = filling[live]
    end
    table.insert(filling[live], at)
  end
  for _, group in ipairs(groups) do
    local part = {unpack(words, 1, first - 1)}
    if first > 3 then part[first - 1] = #group end
    for place, at in ipairs(group) do part[first + place - 1] = words[at] end
    for at = last + 1, #words do part[#part + 1] = words[at] end
    local reply = run(unpack(part))
    if type(reply) == 'number' then total = total + reply
    elseif reply.err then return reply
    else for place, at in ipairs(group) do replies[at - first + 1] = reply[place] end end
  end
  return first == 3 and total or replies
end
