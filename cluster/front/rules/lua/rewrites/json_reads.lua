-- luacheck: read globals oversized_path
include('json_oversized_path.lua')
local function rewrite(run, words)
  local name = words[1]:lower()
  local first = name == 'json.debug' and 4 or 3
  for at = first, name == 'json.get' and #words or first do
    if oversized_path(words[at]) then return nil, oversized_path(words[at]) end
  end
  return run(unpack(words))
end
