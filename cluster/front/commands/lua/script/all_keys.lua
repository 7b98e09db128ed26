-- `shapes`: see `_shape` in key_guard.py.
-- luacheck: read globals judge slot_of tag_of, ignore 211/judge_all
local function judge_all(words)
  local shapes, name = '__SHAPES__', tostring(words[1]):lower()
  local at = shapes:find(' ' .. name .. '=', 1, true)
  if not at then return end
  for kind, first, last, step in shapes:match('=(%S*)', at):gmatch('(%a)(%d+),(-?%d+),(%d+)') do
    first, last = first + 1, last + 1
    if kind == 'n' then
      first, last = first + 1, first + (tonumber(words[first]) or 0) * step
    elseif kind == 's' then
      while words[first] and tostring(words[first]):lower() ~= 'streams' do first = first + 1 end
      first, last = first + 1, (first + #words) / 2
    elseif last <= 0 then
      last = #words + last
    end
    for at = first, math.min(last, #words), step do -- luacheck: ignore 421
      local refusal = judge(words[at])
      if refusal then return refusal end
    end
  end
  at = 3
  while (name == 'sort' or name == 'sort_ro') and at < #words do
    local option, word = tostring(words[at]):upper(), tostring(words[at + 1])
    local is_pattern = option == 'BY' or option == 'GET'
    if option == 'STORE' and judge(word) then return judge(word) end
    if is_pattern and word:find('*', 1, true) then
      local tag = word:match('^[^{*]*{([^}*]+)}')
      if not tag or slot_of(tag) ~= slot_of(tag_of(tostring(words[2]))) then
        return 'ERR ' .. option .. ' option of SORT denied in Cluster mode when keys formed by the pattern \z
          may be in different slots.'
      end
    end
    at = at + ((is_pattern or option == 'STORE') and 2 or 1)
  end
end
