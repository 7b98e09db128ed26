-- `module_path` returns the path as valkey-json reads it, which is up to the first null byte.
-- luacheck: ignore 211/module_path 211/huge_step, read globals from_root
include('json_from_root.lua')
local function module_path(word) return from_root(tostring(word):match('^[^%z]*')) end
local function huge_step(word)
  return tostring(word):find(':[-+%d ]*:[-+ ]*' .. ('%d'):rep(10))
    and 'ERR the step of a slice has more than 9 digits, which can make valkey-json loop forever'
end
