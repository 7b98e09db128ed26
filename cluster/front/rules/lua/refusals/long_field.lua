-- Returns whether a call gives an expiry time to a hash field whose name is too long.
-- luacheck: read globals last_options
include('../options.lua')
local function applies(name, words)
  local always_expires = name:find('expire')
  local options = last_options(words, always_expires and 4 or 3, {ex = 1, px = 1, exat = 1, pxat = 1})
  local fields, expires = options.fields, options.ex or options.px or options.exat or options.pxat
  if not (fields and (always_expires or expires)) then return end
  for at = fields.first + 2, math.min(fields.last, #words), name == 'hsetex' and 2 or 1 do
    if #tostring(words[at]) > __FIELD_BYTES_MAX__ then return true end
  end
end
