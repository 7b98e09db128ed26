-- luacheck: read globals records_of terms, ignore 211/stamp_of
local function stamp_of(name)
  for _, term in ipairs(terms(records_of(name))) do
    if term:sub(1, 1) == 's' then return term:sub(2) end
  end
  return ''
end
