-- Defines `header_too_big`. A header holds the number of buckets at byte 9, the number of sub-filters at byte
-- 25, and from byte 33 the bucket size, a retry limit and the expansion.
-- luacheck: read globals too_big, ignore 211/header_too_big
include('filter_size.lua')
local function header_too_big(words)
  local header = tostring(words[4])
  if #header < 38 then return end
  local low, high = struct.unpack('<I4I4', header, 9)
  local filters = struct.unpack('<I2', header, 25)
  local bucket, _, expansion = struct.unpack('<I2I2I2', header, 33)
  local bytes = 0
  for number = 0, filters - 1 do bytes = bytes + (low + high * 2 ^ 32) * bucket * expansion ^ number end
  return too_big(words, math.min(bytes, 2 ^ 80), filters == 1 and expansion or 1)
end
