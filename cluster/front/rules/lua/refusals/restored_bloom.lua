-- Returns whether RESTORE has a Bloom filter with the expansion 1. rdb/bloom.py describes the payload.
local function applies(_, words)
  local payload, at = tostring(words[4]), 11
  if payload:sub(1, 10) ~= '\7__BLOOM_ID__' then return end
  for _ = 1, 3 do
    local first = payload:byte(at + 1) or 0
    at = at + 2 + (first == 129 and 8 or first == 128 and 4 or first >= 64 and 1 or 0)
  end
  return payload:sub(at, at + 1) == '\2\1'
end
