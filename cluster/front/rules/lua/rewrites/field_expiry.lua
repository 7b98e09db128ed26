-- luacheck: read globals last_options run_by_liveness
include('../options.lua')
include('live_fields.lua')
local function rewrite(run, words)
  local fields = last_options(words, 4, {}).fields
  if not fields or fields.last > #words then return run(unpack(words)) end
  return run_by_liveness(run, words, fields.first + 2, fields.last)
end
