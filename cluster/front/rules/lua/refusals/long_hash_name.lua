-- Returns whether a call gives an expiry time to a field of a hash whose name is too long. 22 to 25 are the
-- RDB types of hashes with expiring fields.
-- luacheck: read globals last_options
include('../options.lua')
local function applies(name, words)
  if #tostring(words[2]) <= __HASH_NAME_BYTES_MAX__ then return end
  if name:find('restore') then return type(words[4]) == 'string' and words[4]:find('^[\22-\25]') end
  if name:find('expire') then return true end
  local options = last_options(words, 3, {ex = 1, px = 1, exat = 1, pxat = 1})
  return options.ex or options.px or options.exat or options.pxat
end
