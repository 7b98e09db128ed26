-- Each function returns an error or nil. `nested_matches` looks for a match of type `inner_type` inside
-- another match. The path's last step would find it, so it searches the matches for that step.
-- `unsafe_path` has the checks that apply to every update.
-- luacheck: read globals from_root lacks oversized_path, ignore 211/nested_matches 211/unsafe_path
include('json_oversized_path.lua')
include('json_from_root.lua')
local function nested_matches(words, key, path, inner_type)
  path = from_root(path)
  if not path:find('..', 1, true) then return end
  local refusal = lacks(words, {'json.type', key})
  if refusal then return refusal end
  local step = path:match('%.([%w_-]+)$') or path:match('%[%d+%]$') or path:match("%['[^'\\]+'%]$")
    or path:match('%["[^"\\]+"%]$') or '*'
  local types = redis.pcall('json.type', key, path .. '..' .. step)
  if types and types.err then types = redis.pcall('json.type', key, path .. '..*') end
  if types and not types.err and cjson.encode(types):find('"' .. inner_type .. '"') then
    return 'ERR ' .. words[1]:upper() .. ' is refused: matches of the path may lie inside each other, which \z
      can crash RedisJSON; use paths without .. and update the innermost values first'
  end
end
local function has_numbered_member(key, path)
  for _, names in pairs(redis.pcall('json.objkeys', key, path) or {}) do
    for _, name in ipairs(type(names) == 'table' and names or {}) do
      if name:find('^%d+$') and tonumber(name) < #names then return true end
    end
  end
end
local function unsafe_path(words, key, path)
  if oversized_path(path) then return oversized_path(path) end
  path = from_root(path)
  for at in path:gmatch('()%[ *%?') do
    local refusal = lacks(words, {'json.objkeys', key})
    if refusal then return refusal end
    local parent, dots = path:sub(1, at - 1):match('^(.-)([. ]*)$')
    if has_numbered_member(key, parent)
      or dots:find('%.%.') and has_numbered_member(key, parent .. '..*') then
      return 'ERR ' .. words[1]:upper() .. ' is refused: a filter on an object whose members are named by \z
        numbers selects the wrong member, which can crash RedisJSON; name the members in the path'
    end
    local types = redis.acl_check_cmd('json.type', key) and not dots:find('%.%.')
      and cjson.encode(redis.pcall('json.type', key, parent)) or ''
    if types:find('"object"') and not types:find('"array"')
      and cjson.encode(redis.pcall('json.type', key, path)):find('%["') then
      return 'ERR ' .. words[1]:upper() .. ' is refused: RedisJSON would not update the members of an \z
        object that a filter selects; name the members in the path'
    end
  end
end
