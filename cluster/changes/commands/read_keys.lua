-- Returns the state of each key. ARGV has the limit on each key's memory.
-- luacheck: read globals state
include('key_state.lua')
local states = {}
for at, key in ipairs(KEYS) do states[at] = state(key, tonumber(ARGV[at])) end
return states
