-- Deletes the keys in the slots from ARGV[1] to ARGV[2], from ARGV[3] to ARGV[4], and so on.
local flushed, remainders = {}, {}
for at = 1, #ARGV, 2 do
  for slot = tonumber(ARGV[at]), tonumber(ARGV[at + 1]) do flushed[slot] = true end
end
for byte = 0, 255 do
  local crc = byte * 256
  for _ = 1, 8 do crc = bit.bxor(crc * 2, crc >= 32768 and 0x11021 or 0) end
  remainders[byte] = crc
end
for _, key in ipairs(redis.call('KEYS', '*')) do
  local tag, crc = key:match('^[^{]*{([^}]+)}') or key, 0
  for at = 1, #tag do
    crc = bit.bxor(crc % 256 * 256, remainders[bit.bxor(math.floor(crc / 256), tag:byte(at))])
  end
  if flushed[crc % 16384] then redis.call('UNLINK', key) end
end
