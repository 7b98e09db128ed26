-- For the wrapper in guard.lua.
-- luacheck: read globals call here name refusals
local lower = type(name) == 'string' and name:lower()
for number = 1, #refusals do
  local rule = refusals[number]
  if rule.commands[lower] and rule.applies(lower, {...}) then
    return call == redis.pcall and {err = rule.error} or here(error, {err = rule.error})
  end
end
