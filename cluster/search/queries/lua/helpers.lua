-- `describe` returns FT.INFO as a table, or nil. `records_of` names the dictionary of an index.
-- luacheck: ignore 211/describe 211/records_of 211/terms
local function text(value) return type(value) == 'table' and value.ok or value end
local function as_map(list)
  local map = {}
  for at = 1, #list, 2 do map[text(list[at])] = list[at + 1] end
  return map
end
local function describe(name)
  local info = redis.pcall('FT.INFO', name)
  if not info.err then return as_map(info), info end
end
local function terms(dictionary)
  local found = redis.pcall('FT.DICTDUMP', dictionary)
  return found.err and {} or found
end
local function records_of(name) return '__RECORDS__index:' .. name end
