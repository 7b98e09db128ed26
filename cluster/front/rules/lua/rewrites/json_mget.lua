-- One call for each key, so that the engine also tracks each key for client-side caching.
-- luacheck: read globals oversized_path
include('json_oversized_path.lua')
local function rewrite(run, words)
  if oversized_path(words[#words]) then return nil, oversized_path(words[#words]) end
  if #words < 4 then return run(unpack(words)) end
  local replies = {}
  for at = 2, #words - 1 do
    local reply = run(words[1], words[at], words[#words])
    if reply.err then return reply end
    replies[at - 1] = reply[1]
  end
  return replies
end
