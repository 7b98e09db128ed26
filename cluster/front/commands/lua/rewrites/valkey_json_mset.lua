-- luacheck: read globals from_root is_refused overlaps
include('json_from_root.lua')
include('json_overlaps.lua')
local function rewrite(run, words)
  if #words > 7900 then
    return nil, 'ERR JSON.MSET that repeats a key takes at most 2600 updates: send several commands'
  end
  if is_refused(words, 4) then return run(unpack(words)) end
  local trees = {}
  for at = 2, #words - 2, 3 do
    local key = tostring(words[at])
    trees[key] = trees[key] or {}
    if overlaps(trees[key], from_root(words[at + 1]), true) then
      return nil, 'ERR JSON.MSET is refused: two paths of one key may overlap, which can crash valkey-json; \z
        send one JSON.SET for each path, in a transaction'
    end
  end
  return run(unpack(words))
end
