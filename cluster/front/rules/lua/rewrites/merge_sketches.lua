-- luacheck: read globals is_refused
local function rewrite(run, words)
  if is_refused(words, 4) then return run(unpack(words)) end
  local count = tonumber(words[3])
  if count and (count < 1 or count > #words - 3) then return nil, 'CMS: wrong number of keys' end
  for at = 4, 3 + (count or 0) do
    local key = words[at]
    if not (redis.acl_check_cmd('cms.info', key) or redis.acl_check_cmd('cms.merge', key, 1, key)) then
      return nil, 'NOPERM No permissions to access a key'
    end
  end
  return run(unpack(words))
end
