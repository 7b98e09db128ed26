-- An id has two numbers of 64 bits, which Lua would round, so ids are compared as padded text.
-- luacheck: ignore 211/acknowledge_everywhere 211/is_referenced
local key, groups = KEYS[1], {}
if redis.call('exists', key) == 0 then return end
local function sortable(id)
  local ms, sequence = id:match('^(%d+)-?(%d*)')
  return ('0'):rep(24 - #ms) .. ms .. ('0'):rep(24 - #sequence) .. sequence
end
local function pending(group, id)
  id = id:find('-', 1, true) and id or id .. '-0'
  return redis.call('xpending', key, group, id, id, 1)[1]
end
local delivered
for at, info in ipairs(redis.call('xinfo', 'groups', key)) do
  groups[at] = info[2]
  if not delivered or sortable(info[8]) < sortable(delivered) then delivered = info[8] end
end
local function is_referenced(id)
  if delivered and sortable(id) > sortable(delivered) then return true end
  for _, group in ipairs(groups) do
    if pending(group, id) then return true end
  end
end
local function acknowledge_everywhere(id)
  for _, group in ipairs(groups) do redis.call('xack', key, group, id) end
end
