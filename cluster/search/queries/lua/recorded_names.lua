-- `recorded_names` takes `aliases` or `dictionaries`.
-- luacheck: read globals terms, ignore 211/aliases 211/dictionaries 211/recorded_names
local aliases, dictionaries = '__RECORDS__aliases', '__RECORDS__dictionaries'
local function recorded_names(dictionary)
  local names = {}
  for at, term in ipairs(terms(dictionary)) do
    names[at] = term:sub(2):gsub('..', function(hex) return string.char(tonumber(hex, 16)) end)
  end
  return names
end
