-- Adds ARGV[2] milliseconds to the expiry times in one page of SCAN. Lua's numbers are exact below 2^53.
local by, with_fields = tonumber(ARGV[2]), ARGV[3] == '1'
local function shifted(at) return at >= 0 and at < 2^52 and string.format('%.0f', at + by) end
local page = redis.call('SCAN', ARGV[1], 'COUNT', ARGV[4])
for _, key in ipairs(page[2]) do
  local at = shifted(redis.call('PEXPIRETIME', key))
  if at then redis.call('PEXPIREAT', key, at) end
  if with_fields and redis.call('TYPE', key).ok == 'hash' then
    for _, field in ipairs(redis.call('HKEYS', key)) do
      at = shifted(redis.call('HPEXPIRETIME', key, 'FIELDS', 1, field)[1])
      if at then redis.call('HPEXPIREAT', key, at, 'FIELDS', 1, field) end
    end
  end
end
return {page[1], #page[2]}
