-- Reads the options of a command as the engine does; protocol/options.py describes the rules.
-- `each_option` iterates from the position `at`, and returns each option's name and the positions of its
-- first and last word. `last_options` returns these positions for the last occurrence of each name.
-- luacheck: ignore 211/last_options
local function option_name(word) return tostring(word):sub(1, 32):match('^%Z*'):lower() end
local function each_option(words, at, value_counts)
  return function()
    if at > #words then return end
    local name, first = option_name(words[at]), at
    at = at + 1 + (value_counts[name] or 0)
    if name == 'fields' then
      at = at + 1 + (tostring(words[at]):match('^%d+$') or 0) * (words[1]:lower() == 'hsetex' and 2 or 1)
    end
    return name, first, at - 1
  end
end
local function last_options(...)
  local found = {}
  for name, first, last in each_option(...) do found[name] = {first = first, last = last} end
  return found
end
