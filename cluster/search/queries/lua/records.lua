-- luacheck: read globals as_map records_of terms text, ignore 211/is_recorded
include('recorded_names.lua')
local function schema_hash(info)
  local rule = as_map(info.index_definition)
  local words = {text(rule.key_type)}
  for _, prefix in ipairs(rule.prefixes or {}) do words[#words + 1] = text(prefix) end
  for _, field in ipairs(info.attributes) do
    for at = 2, 6, 2 do words[#words + 1] = text(field[at]) end
  end
  return 'h' .. redis.sha1hex(table.concat(words, ' '))
end
local function is_recorded(info)
  local hash = schema_hash(info)
  for _, term in ipairs(terms(records_of(text(info.index_name)))) do
    if term == hash then return true end
  end
  return false
end
