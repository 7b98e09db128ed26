-- For scripts only, because the node checks a client's own RESTORE. rdb/bloom.py describes the payload.
-- luacheck: globals rewrites
rewrites.restore = function(run, words)
  local payload, at = tostring(words[4]), 11
  if payload:sub(1, 10) ~= '\7__BLOOM_ID__' then return run(unpack(words)) end
  for _ = 1, 3 do
    local first = payload:byte(at + 1) or 0
    at = at + 2 + (first == 129 and 8 or first == 128 and 4 or first >= 64 and 1 or 0)
  end
  if payload:sub(at, at + 1) == '\2\1' then return nil, 'ERR __EXPANSION_REFUSAL__' end
  return run(unpack(words))
end
rewrites['restore-asking'] = rewrites.restore
