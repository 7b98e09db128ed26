-- `field_time` returns a hash field's expiry time, -1 if it has none, and -2 if the field does not exist.
-- `lacks_for_field` checks the rights for it and for `log_field`, which logs a field's value and time.
-- luacheck: read globals lacks
-- luacheck: ignore 211/lacks_for_field 211/log_field
local function field_time(key, field)
  return redis.pcall('hpexpiretime', key, 'fields', 1, field)[1] or -2
end
local function lacks_for_field(words, key)
  return lacks(words, {'hpexpiretime', key, 'fields', 1, ''}, {'hget', key, ''}, {'hset', key, '', ''},
    {'hpexpireat', key, 0, 'fields', 1, ''})
end
local function log_field(key, field)
  local time = field_time(key, field)
  if time == -2 then return end
  redis.call('hset', key, field, redis.call('hget', key, field))
  if time >= 0 then redis.call('hpexpireat', key, ('%.0f'):format(time), 'fields', 1, field) end
end
