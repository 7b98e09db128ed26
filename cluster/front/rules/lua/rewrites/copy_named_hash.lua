-- Checks the destination's name, and then copies as copy.lua does.
-- luacheck: read globals long_destination rewrite
include('long_destination.lua')
include('copy.lua')
local copy = rewrite
local function rewrite(run, words, alone)
  local refusal = long_destination(words)
  if refusal then return nil, refusal end
  return copy(run, words, alone)
end
