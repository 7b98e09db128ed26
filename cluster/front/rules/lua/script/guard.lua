-- The wrapper around a script's calls. key_guard.py inserts the helpers and checks that the script needs.
-- luacheck: ignore 211/ask 211/at_replica 211/azimuth_calls 211/azimuth_keys 211/begin
-- luacheck: ignore 211/found 211/key 211/mark 211/name 211/slots 231/foreign
local azimuth_keys, azimuth_calls do
  local home, slots, mark, passed, found, foreign, ask, at_replica
  local function tag_of(key) return key:match('^[^{]*{([^}]+)}') or key end
  local function begin(keys) passed = keys[1] and tag_of(keys[1]) home, foreign = passed or false, nil end
  __HELPERS__()
  function azimuth_keys(call, here, one_key) -- luacheck: ignore 212/one_key
    if home == nil or call ~= redis.call and call ~= redis.pcall then return call end
    return function(...)
      local name, key = ...
      __CHECKS__()
      return here(call, ...)
    end
  end
end
