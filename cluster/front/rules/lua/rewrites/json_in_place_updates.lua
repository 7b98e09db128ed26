-- luacheck: read globals is_refused unsafe_path
include('json_path_checks.lua')
local function rewrite(run, words)
  local has_path = not is_refused(words, words[1]:lower() == 'json.strappend' and 4 or 3)
  local refusal = has_path and unsafe_path(words, words[2], words[3])
  if refusal then return nil, refusal end
  return run(unpack(words))
end
