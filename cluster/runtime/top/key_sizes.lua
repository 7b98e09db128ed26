-- Measures the keys of one step of SCAN. ARGV holds the cursor, the number of keys, and a size in bytes.
-- Returns the next cursor, the number of keys, and the size, name and type of each larger key.
local step, floor, larger = redis.call('SCAN', ARGV[1], 'COUNT', ARGV[2]), tonumber(ARGV[3]), {}
for _, key in ipairs(step[2]) do
  -- Reading all elements of a collection would block the engine.
  local size = redis.call('MEMORY', 'USAGE', key, 'SAMPLES', '64')
  if size and size > floor then
    larger[#larger + 1] = {size, key, redis.call('TYPE', key).ok}
  end
end
return {step[1], #step[2], larger}
