-- luacheck: read globals run_by_liveness
include('live_fields.lua')
local function rewrite(run, words)
  return run_by_liveness(run, words, words[1]:lower() == 'hdel' and 3 or 5, #words)
end
