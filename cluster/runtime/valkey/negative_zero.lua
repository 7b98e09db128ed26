-- ZADD ignores a score that equals the present one, so a member gets another score first.
redis.set_repl(redis.REPL_NONE)
local members_max, member_bytes_max = tonumber(ARGV[3]), tonumber(ARGV[4])
local function normalize(key)
  if redis.call('ZCARD', key) > members_max then return end
  local negative, zeros = {}, redis.call('ZRANGEBYSCORE', key, 0, 0, 'WITHSCORES')
  for at = 1, #zeros, 2 do
    if zeros[at + 1] == '-0' then negative[#negative + 1] = zeros[at] end
  end
  if #negative == 0 then return end
  for _, member in ipairs(redis.call('ZRANGE', key, 0, -1)) do
    if #member > member_bytes_max then return end
  end
  for _, member in ipairs(negative) do
    redis.call('ZADD', key, 1, member)
    redis.call('ZADD', key, 0, member)
  end
end
for database = tonumber(ARGV[1]), tonumber(ARGV[2]) do
  redis.call('SELECT', database)
  local cursor = '0'
  repeat
    local page = redis.call('SCAN', cursor, 'COUNT', 1000, 'TYPE', 'zset')
    cursor = page[1]
    for _, key in ipairs(page[2]) do normalize(key) end
  until cursor == '0'
end
