-- luacheck: ignore 211/from_root
local function from_root(path)
  path = tostring(path)
  if path == '.' or path == '$' then return '$' end
  return (path:find('^%$[.[]') and '' or path:find('^%.') and '$' or '$.') .. path
end
