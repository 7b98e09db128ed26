-- A key with the hash tag of KEYS[1] passes at once. If the slots are unknown, so does a key that exists,
-- unless it is foreign. `acl_rules_for` in slot_moves/foreign_keys.py encodes the foreign slots.
-- luacheck: globals foreign found passed slots, read globals ask home slot_of tag_of, ignore 211/judge
include('slot_of.lua')
local function is_owned(slot)
  slots = slots or ask()
  if slots:sub(1, 1) == 'x' then
    local at = -1 - bit.rshift(slot, 2)
    return bit.band(tonumber(slots:sub(at, at), 16), 2 ^ (slot % 4)) > 0
  end
  for first, last in slots:gmatch('(%d+)-(%d+)') do
    if slot >= first + 0 and slot <= last + 0 then return true end
  end
end
local function has_foreign()
  if foreign == nil then
    local is_known, is_allowed = pcall(redis.acl_check_cmd, 'failover', '0')
    foreign = is_known and is_allowed and not redis.acl_check_cmd('failover', 'none') and {}
  end
  return foreign
end
local function is_foreign(slot)
  if not has_foreign() then return false end
  if foreign[slot] == nil and redis.acl_check_cmd('failover', 'scattered') then
    foreign[slot] = not is_owned(slot) and (slots ~= '?' or 'unknown')
  elseif foreign[slot] == nil then
    local node = 16384 + slot
    while node > 0 and not redis.acl_check_cmd('failover', tostring(node)) do node = bit.rshift(node, 1) end
    foreign[slot] = node > 0
  end
  return foreign[slot]
end
local function judge(key)
  if type(key) == 'number' then key = ('%.17g'):format(key) elseif type(key) ~= 'string' then return end
  local tag = tag_of(key)
  if tag == home or tag == passed then return end
  local slot = slot_of(tag)
  local refusal = 'ERR Attempted to access a non local key in a cluster node'
  if is_foreign(slot) then return refusal end
  if is_owned(slot) then passed = tag return end
  if home and slot == slot_of(home) then return end
  if slots ~= '?' then return refusal end
  if found[slot] then return end
  if not redis.acl_check_cmd('exists', key) or redis.call('exists', key) == 0 then
    return refusal .. ', or one that may be: pass a key of its slot to FCALL, or use Valkey and a user \z
      with +info'
  end
  found[slot] = true
end
