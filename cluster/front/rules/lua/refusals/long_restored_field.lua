-- Returns whether RESTORE has a hash field that expires and whose name is too long. 22 is the RDB type of a
-- hash with expiring fields: a count, then each field's name, value and 8 bytes of expiry. The engine reports
-- a payload that is cut short.
local function applies(_, words)
  local payload = words[4]
  if type(payload) ~= 'string' or payload:byte(1) ~= 22 then return end
  local at = 2
  local function length()
    local first = payload:byte(at) or 0
    local size, value = first == 128 and 4 or first == 129 and 8 or first < 128 and first >= 64 and 1 or 0, 0
    if size < 4 then value = first % 64 end
    for each = at + 1, at + size do value = value * 256 + (payload:byte(each) or 0) end
    at = at + 1 + size
    return value, first >= 192
  end
  local function skip_string()
    local size, is_encoded = length()
    local stored = size
    if is_encoded and size == 3 then stored = length() size = length()
    elseif is_encoded then stored = 2 ^ size end
    at = math.min(at + stored, #payload)
    return size
  end
  for _ = 1, math.min(length(), #payload) do
    local size = skip_string()
    skip_string()
    if size > __FIELD_BYTES_MAX__ and payload:sub(at, at + 7) ~= ('\255'):rep(8) then return true end
    at = at + 8
  end
end
