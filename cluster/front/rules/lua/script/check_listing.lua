-- For the wrapper in guard.lua.
-- luacheck: read globals has_foreign here hiding name one_key, ignore 231/here 311/here
local here = here
if not one_key and type(name) == 'string' then
  local listing = name:lower()
  local lists = listing == 'keys' or listing == 'scan' or listing == 'dbsize' or listing == 'randomkey'
  if lists and has_foreign() then here = hiding(listing, here) end
end
