-- luacheck: read globals huge_step
include('valkey_json_path.lua')
local function rewrite(run, words)
  local name = words[1]:lower()
  local first = name == 'json.mget' and #words or name == 'json.debug' and 4 or 3
  for at = first, name == 'json.get' and #words or first do
    if huge_step(words[at]) then return nil, huge_step(words[at]) end
  end
  return run(unpack(words))
end
