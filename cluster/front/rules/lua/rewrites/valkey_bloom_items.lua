-- Only an item that makes the filter grow can exceed the memory limit. So each part has no more items than
-- the filter has room for, or a single one, and a part that fails has added nothing and is not logged.
-- luacheck: read globals each_option
include('../options.lua')
local function room_in(key)
  local info = redis.acl_check_cmd('bf.info', key) and redis.pcall('bf.info', key) or {}
  return (info[2] or 0) - (info[8] or 0)
end
local function rewrite(run, words)
  local first, replies = words[1]:lower() == 'bf.madd' and 3 or #words + 1, {}
  local counts = {capacity = 1, error = 1, expansion = 1, seed = 1, tightening = 1, validatescaleto = 1}
  for name, at in each_option(words, 3, counts) do
    if at >= first then break elseif name == 'items' then first = at + 1 end
  end
  if first >= #words then return run(unpack(words)) end
  local head = first - 1
  while first <= #words do
    local part = {unpack(words, 1, head)}
    local last = math.min(first + math.max(1, math.min(room_in(words[2]), 4000)) - 1, #words)
    for at = first, last do part[#part + 1] = words[at] end
    local reply = run(unpack(part))
    if reply.err and #replies == 0 then return reply end
    for _, one in ipairs(reply.err and {reply} or reply) do replies[#replies + 1] = one end
    if type(replies[#replies]) == 'table' then break end
    first = last + 1
  end
  return replies
end
