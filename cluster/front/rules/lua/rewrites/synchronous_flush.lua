-- luacheck: read globals option_name
include('../options.lua')
local function rewrite(run, words)
  if #words == 2 and option_name(words[2]) == 'async' then return run(words[1], 'SYNC') end
  return run(unpack(words))
end
