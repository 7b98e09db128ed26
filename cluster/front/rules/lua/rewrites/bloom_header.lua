-- A header holds the number of sub-filters at byte 9 and the expansion at byte 17. From byte 21, it has 53
-- bytes for each sub-filter, which begin with the size to allocate.
-- luacheck: read globals too_big
include('filter_size.lua')
local function rewrite(run, words)
  local header = tostring(words[4])
  if tostring(words[3]) == '1' and #header >= 20 then
    local filters, _, expansion = struct.unpack('<I4I4I4', header, 9)
    if filters < 1 or filters > 900 then return nil, 'ERR A Bloom filter must have 1 to 900 sub-filters' end
    local bytes = 0
    for at = 21, #header - 7, 53 do
      local low, high = struct.unpack('<I4I4', header, at)
      bytes = bytes + low + high * 2 ^ 32
    end
    local refusal = too_big(words, bytes, filters == 1 and expansion or 1)
    if refusal then return nil, refusal end
    if expansion < 2 then words[4] = header:sub(1, 16) .. struct.pack('<I4', 2) .. header:sub(21) end
  end
  return run(unpack(words))
end
