-- With XX, the module returns null if the path would add a member, and otherwise rejects the empty value.
-- luacheck: read globals huge_step is_refused lacks module_path overlaps
include('valkey_json_path.lua')
include('json_overlaps.lua')
local PLAIN_ENDS = {'%.[%w_]+$', '%["[^"/~\\%]]*"%]$', "%['[^'/~\\%]]*'%]$", '%[[-%d*]+%]$'}
local function may_end_with_special_name(path)
  if not (path:find('[/~]') or path:find('\\u', 1, true)) then return false end
  for _, form in ipairs(PLAIN_ENDS) do
    if path:find(form) then return false end
  end
  return path:find('[/~]') or path:find('\\u002[fF]') or path:find('\\u007[eE]')
end
local function special_new_member(words, key, path)
  if not may_end_with_special_name(path) or tostring(words[5]):lower() == 'xx' and #words == 5 then return end
  return lacks(words, {'json.set', key, '$', ''}) or not redis.pcall('json.set', key, path, '', 'xx')
    and 'ERR ' .. words[1]:upper() .. ' is refused: valkey-json cannot add a member whose name \z
      contains / or ~; set the object that contains the member'
end
local function rewrite(run, words)
  if #words > 7900 then
    return nil, 'ERR JSON.MSET that repeats a key or has an unusual path takes at most 2600 updates: send \z
      several commands'
  end
  if is_refused(words, 4) then return run(unpack(words)) end
  local trees = {}
  for at = 2, words[1]:lower() == 'json.mset' and #words - 2 or 2, 3 do
    local key, path = tostring(words[at]), module_path(words[at + 1])
    local refusal = huge_step(path) or special_new_member(words, key, path)
    if refusal then return nil, refusal end
    trees[key] = trees[key] or {}
    if overlaps(trees[key], path, true) then
      return nil, 'ERR JSON.MSET is refused: two paths of one key may overlap, which can crash valkey-json; \z
        send one JSON.SET for each path, in a transaction'
    end
  end
  return run(unpack(words))
end
