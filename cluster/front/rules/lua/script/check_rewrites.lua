-- For the wrapper in guard.lua. The engine reports arguments that are neither strings nor numbers.
-- luacheck: read globals call here name rewrites
local rewrite = type(name) == 'string' and rewrites[name:lower()]
if rewrite then
  local words = {...}
  for at = 2, select('#', ...) do
    if type(words[at]) ~= 'string' and type(words[at]) ~= 'number' then return here(call, ...) end
  end
  local reply, refusal = rewrite(function(...) return here(call, ...) end, words)
  if refusal then return call == redis.pcall and {err = refusal} or here(error, {err = refusal}) end
  return reply
end
