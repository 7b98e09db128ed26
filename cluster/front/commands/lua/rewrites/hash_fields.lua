local function rewrite(run, words)
  local name, first = words[1]:lower(), 5
  if name == 'hdel' then first = 3 elseif name:find('expire') then first = 6 end
  while first > 5 and first <= #words and tostring(words[first - 2]):lower() ~= 'fields' do
    first = first + 1
  end
  local count = #words - first + 1
  if count < 2 or first > 3 and tostring(words[first - 1]) ~= tostring(count) then
    return run(unpack(words))
  end
  local may_read = redis.acl_check_cmd('hexists', words[2], '')
  local groups, filling, total, replies = {}, {}, 0, {}
  for at = first, #words do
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
    local reply = run(unpack(part))
    if type(reply) == 'number' then total = total + reply
    elseif reply.err then return reply
    else for place, at in ipairs(group) do replies[at - first + 1] = reply[place] end end
  end
  return first == 3 and total or replies
end
