-- Removes foreign keys from the replies to KEYS, SCAN, RANDOMKEY and DBSIZE. A script blocks the engine, so
-- the last two look at no more than `keys_max` keys.
-- luacheck: read globals is_foreign slot_of tag_of, ignore 211/hiding
local function hiding(name, here)
  local keys_max = 100000
  local function is_hidden(key) return type(key) == 'string' and is_foreign(slot_of(tag_of(key))) == true end
  local function served(keys)
    local kept = {}
    for _, key in ipairs(keys) do
      if not is_hidden(key) then kept[#kept + 1] = key end
    end
    return kept
  end
  local function scanned()
    return redis.acl_check_cmd('scan', '0') and served(redis.call('scan', '0', 'count', keys_max)[2])
  end
  return function(...)
    local reply = here(...)
    if type(reply) == 'table' and reply.err then return reply end
    if name == 'keys' then return served(reply) end
    if name == 'scan' then return {reply[1], served(reply[2])} end
    if name == 'dbsize' then
      local keys = reply < keys_max and scanned()
      return keys and #keys or reply
    end
    for _ = 1, 100 do
      if not is_hidden(reply) then return reply end
      reply = here(...)
    end
    return (scanned() or {})[1] or false
  end
end
