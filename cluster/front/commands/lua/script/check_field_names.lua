-- For the wrapper in guard.lua.
-- luacheck: read globals call here long_field long_restored_field name sets_expiry
local lower = type(name) == 'string' and name:lower()
if (lower == 'restore' or lower == 'restore-asking') and long_restored_field((select(4, ...)))
  or sets_expiry[lower] and long_field(lower, {...}) then
  local refusal = {err = 'ERR the name of a hash field that expires exceeds __FIELD_BYTES_MAX__ bytes; \z
    the command was not executed'}
  return call == redis.pcall and refusal or here(error, refusal)
end
