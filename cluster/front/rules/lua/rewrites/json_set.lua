-- luacheck: read globals from_root is_refused nested_matches overlaps unsafe_path
include('json_path_checks.lua')
include('json_overlaps.lua')
local function rewrite(run, words)
  if #words > 7900 then
    return nil, 'ERR JSON.MSET that repeats a key or has .. or a filter in a path takes at most 2600 \z
      updates: send several commands'
  end
  if is_refused(words, 4) then return run(unpack(words)) end
  local trees = {}
  for at = 2, words[1]:lower() == 'json.mset' and #words - 2 or 2, 3 do
    local key, path = words[at], from_root(words[at + 1])
    local has_array, name = tostring(words[at + 2]):find('[', 1, true), tostring(key)
    local refusal = unsafe_path(words, key, path) or has_array and nested_matches(words, key, path, '%a+')
    if refusal then return nil, refusal end
    trees[name] = trees[name] or {}
    if overlaps(trees[name], path, has_array or path == '$') then
      return nil, 'ERR JSON.MSET is refused: two paths of one key may overlap, which can crash RedisJSON; \z
        send one JSON.SET for each path, in a transaction'
    end
  end
  return run(unpack(words))
end
