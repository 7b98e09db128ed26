-- Returns whether a call gives an expiry time to a hash field whose name is too long.
local function applies(name, words)
  local expires, at = name:find('expire'), 3
  while at <= #words and tostring(words[at]):lower() ~= 'fields' do
    expires = expires or tostring(words[at]):lower():find('^[ep]x')
    at = at + 1
  end
  for field = at + 2, expires and #words or 0, name == 'hsetex' and 2 or 1 do
    if #tostring(words[field]) > __FIELD_BYTES_MAX__ then return true end
  end
end
