-- luacheck: read globals long_destination
include('long_destination.lua')
local function rewrite(run, words)
  local refusal = long_destination(words)
  if refusal then return nil, refusal end
  return run(unpack(words))
end
