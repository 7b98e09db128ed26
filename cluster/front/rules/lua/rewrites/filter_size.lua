-- `too_big` counts the first growth too if the expansion is large, because a few items can cause it. The
-- options do not apply to a key that exists. A user without INFO gets the fixed limit only.
-- luacheck: ignore 211/too_big
local function too_big(words, bytes, expansion)
  if expansion > 16 then bytes = bytes * (1 + expansion) end
  if not (bytes > 2 ^ 20) then return end -- luacheck: ignore 581 (bytes can be NaN)
  local may_look = redis.acl_check_cmd('exists', words[2])
  if may_look and redis.call('exists', words[2]) == 1 then return end
  local needs = (' would allocate %.0f MB'):format(bytes / 2 ^ 20)
    .. (expansion > 16 and ' with its first expansion' or '')
  if bytes > __FILTER_BYTES_MAX__ then
    return 'ERR ' .. words[1]:upper() .. needs .. ', and the limit is __FILTER_MB_MAX__ MB: choose a \z
      smaller size, or spread the items over several keys'
  end
  if not (may_look and redis.acl_check_cmd('info', 'memory')) then return end
  local info = redis.call('info', 'memory')
  if type(info) == 'table' then info = info.verbatim_string.string end
  local limit = tonumber(info:match('%smaxmemory:(%d+)'))
  local used = info:find('policy:noeviction') and tonumber(info:match('%sused_memory:(%d+)')) or 0
  if limit > 0 and used + bytes > limit then
    return 'OOM ' .. words[1]:upper() .. needs .. ', more than maxmemory allows: choose a smaller size, or \z
      add memory'
  end
end
