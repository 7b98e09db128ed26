-- ARGV: further names that may be aliases or dictionaries.
-- luacheck: read globals aliases describe dictionaries is_recorded recorded_names records_of terms text
include('helpers.lua')
include('records.lua')
local function names_in(dictionary)
  local names = recorded_names(dictionary)
  for _, name in ipairs(ARGV) do names[#names + 1] = name end
  return names
end
local indexes, targets, words = {}, {}, {}
for _, name in ipairs(redis.call('FT._LIST')) do
  local info, listed = describe(text(name))
  if info then
    name = text(name)
    local synonyms = redis.call('FT.SYNDUMP', name)
    indexes[#indexes + 1] = {name, terms(records_of(name)), synonyms, is_recorded(info) and {} or listed}
  end
end
for _, alias in ipairs(names_in(aliases)) do
  local info = describe(alias)
  if info and text(info.index_name) ~= alias then targets[#targets + 1] = {alias, text(info.index_name)} end
end
for _, name in ipairs(names_in(dictionaries)) do words[#words + 1] = {name, terms(name)} end
return {indexes, targets, words}
