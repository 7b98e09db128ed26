-- luacheck: read globals aliases dictionaries recorded_names records_of terms text
include('helpers.lua')
include('records.lua')
local function clear(dictionary)
  for _, term in ipairs(terms(dictionary)) do redis.call('FT.DICTDEL', dictionary, term) end
end
for _, name in ipairs(redis.call('FT._LIST')) do
  redis.call('FT.DROPINDEX', text(name))
  clear(records_of(text(name)))
end
for _, name in ipairs(recorded_names(dictionaries)) do clear(name) end
clear(dictionaries)
clear(aliases)
