-- The functions that find a query's matches in the slots that a shard serves.
-- ARGV[1] has a byte for each slot, which is 1 if the slot is served. ARGV[2] is the packed request.
-- luacheck: ignore 211/list_served 211/reply_of
local slots, request = ARGV[1], cmsgpack.unpack(ARGV[2])
local byte, find, xor = string.byte, string.find, bit.bxor

-- `unpack` returns at most 8,000 values, but a function can add to its own arguments without a limit.
local function call_with_prefix(words, at, ...)
  if at == 0 then return redis.pcall(...) end
  return call_with_prefix(words, at - __WORDS_AT_ONCE__, __PRECEDING_WORDS__, ...)
end

-- Executes the command that consists of the given lists of words. Raises its error for `reply_of`.
local function call(...)
  local words, count = {}, 0
  for _, part in ipairs({...}) do
    for at = 1, #part do words[count + at] = part[at] end
    count = count + #part
  end
  local at = count - count % __WORDS_AT_ONCE__
  local reply = call_with_prefix(words, at, unpack(words, at + 1, count))
  if reply.err then error(reply.err, 0) end
  return reply
end

-- Returns the result of `main`, or its error without the script's name and line.
local function reply_of(main)
  local is_done, result = pcall(main)
  return is_done and result or {err = result}
end

-- The CRC16 of each byte that is followed by 0 to 7 null bytes. These tables advance a CRC by eight bytes at
-- once, because computing it byte by byte would take most of the script's time.
local tables = {__CRC_TABLES__}
local crc0, crc1, crc2, crc3, crc4, crc5, crc6, crc7 = unpack(tables)
local function slot_of(key)
  local first, last = 1, #key
  local opening = find(key, '{', 1, true)
  local closing = opening and find(key, '}', opening, true)
  if closing and closing > opening + 1 then first, last = opening + 1, closing - 1 end
  local odd = (last + 1 - first) % 8
  local a, b, c, d, e, f, g = byte(key, first, first + odd - 1)
  local crc = xor(a and tables[odd][a] or 0, b and tables[odd - 1][b] or 0, c and tables[odd - 2][c] or 0,
    d and tables[odd - 3][d] or 0, e and tables[odd - 4][e] or 0, f and tables[odd - 5][f] or 0,
    g and crc0[g] or 0)
  for at = first + odd, last, 8 do
    local low = crc % 256
    local h
    a, b, c, d, e, f, g, h = byte(key, at, at + 7)
    crc = xor(crc7[(crc - low) / 256], crc6[low], crc7[a], crc6[b], crc5[c], crc4[d], crc3[e], crc2[f],
      crc1[g], crc0[h])
  end
  return crc % 16384
end

-- Returns whether a key is in a served slot and has not expired. EXISTS deletes an expired key.
local has_expiry = find(redis.call('INFO', 'keyspace'), 'db0:keys=%d+,expires=[1-9]')
local function is_served(key)
  return byte(slots, slot_of(key) + 1) == 1 and (not has_expiry or redis.call('EXISTS', key) == 1)
end

-- Returns the keys of the served matches, their document ids if `with_ids`, and the number of all matches.
-- Returns nothing if the list would be too long.
local function list_served(with_ids)
  local total = call(request.listing, {'LIMIT', 0, 0})[1]
  if total > request.matches_max then return end
  local found = call(request.listing, {'LIMIT', 0, total, with_ids and 'WITHRAWIDS' or nil})
  local width, bytes = with_ids and 2 or 1, 0
  for at = 2, #found, width do bytes = bytes + #found[at] end
  if bytes > request.key_bytes_max then return end
  local keys, ids, count = {}, {}, 0
  for at = 2, #found, width do
    if count == request.nearest then break end
    if is_served(found[at]) then
      count = count + 1
      keys[count] = found[at]
      if with_ids then ids[count] = found[at + 1] end
    end
  end
  return keys, ids, total
end
