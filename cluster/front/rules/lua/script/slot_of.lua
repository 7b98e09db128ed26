-- `slot_of` returns the slot of a hash tag, or of a key without one.
-- luacheck: ignore 211/slot_of
local function slot_of(tag)
  local crc, xor, band, shift = 0, bit.bxor, bit.band, bit.rshift
  for at = 1, #tag do
    local x = xor(shift(crc, 8), tag:byte(at))
    x = xor(x, shift(x, 4))
    crc = band(xor(crc * 256, x * 4096, x * 32, x), 65535)
  end
  return crc % 16384
end
