-- `shapes`: see `_shape` in key_guard.py.
-- luacheck: read globals each_option judge slot_of tag_of, ignore 211/judge_all
include('../options.lua')
local function judge_all(words)
  local shapes, name = '__SHAPES__', tostring(words[1]):lower()
  local at = shapes:find(' ' .. name .. '=', 1, true)
  if not at then return end
  for kind, first, last, step in shapes:match('=(%S*)', at):gmatch('(%a)(%d+),(-?%d+),(%d+)') do
    first, last = first + 1, last + 1
    if kind == 'n' then
      first, last = first + 1, first + (tonumber(words[first]) or 0) * step
    elseif kind == 's' then
      local streams
      for option, place in each_option(words, 2, {block = 1, claim = 1, count = 1, group = 2}) do
        if option == 'streams' then streams = place break end
      end
      first = streams or #words
      first, last = first + 1, (first + #words) / 2
    elseif last <= 0 then
      last = #words + last
    end
    for at = first, math.min(last, #words), step do -- luacheck: ignore 421
      local refusal = judge(words[at])
      if refusal then return refusal end
    end
  end
  if name ~= 'sort' and name ~= 'sort_ro' then return end
  for option, _, last in each_option(words, 3, {by = 1, get = 1, store = 1, limit = 2}) do
    if last > #words then return end
    local word, is_pattern = tostring(words[last]), option == 'by' or option == 'get'
    if option == 'store' and judge(word) then return judge(word) end
    if is_pattern and word:find('*', 1, true) then
      local tag = word:match('^[^{*]*{([^}*]+)}')
      if not tag or slot_of(tag) ~= slot_of(tag_of(tostring(words[2]))) then
        return 'ERR ' .. option:upper() .. ' option of SORT denied in Cluster mode when keys formed by the \z
          pattern may be in different slots.'
      end
    end
  end
end
