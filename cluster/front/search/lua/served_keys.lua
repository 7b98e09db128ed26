-- `served_keys` returns up to `count_max` keys from the reply to FT.SEARCH … NOCONTENT: those in `slots`,
-- which is a `slot_filter.slot_table`, or '' for all slots.
-- luacheck: ignore 211/served_keys, read globals slot_of
include('../../commands/lua/script/slot_of.lua')
local function served_keys(found, slots, count_max)
  local keys, count = {}, 0
  for at = 2, #found do
    local key = found[at]
    if slots == '' or slots:byte(slot_of(key:match('^[^{]*{([^}]+)}') or key) + 1) == 1 then
      count = count + 1
      keys[count] = key
      if count == count_max then break end
    end
  end
  return keys
end
