-- `type` and `ipairs` are not available while a library loads. If the user may not run INFO, the function is
-- rejected, as it was in the cluster that loaded it.
-- luacheck: ignore 211/azimuth_register
local function azimuth_register(register)
  return function(spec, ...)
    local flags = ... == nil and spec and spec.callback and spec.flags or {}
    for at = 1, #flags do
      if flags[at] == 'no-cluster' then
        local callback = spec.callback
        spec.callback = function(keys, args)
          if redis.acl_check_cmd('info') and not redis.call('info', 'server'):find(';cluster_enabled=1') then
            return callback(keys, args)
          end
          return {err = "ERR __NO_CLUSTER__"}
        end
      end
    end
    return register(spec, ...)
  end
end
