-- A sum can overflow only if the increment is at least half the distance between the two largest doubles.
-- luacheck: read globals is_refused lacks nested_matches unsafe_path
include('json_path_checks.lua')
local function rewrite(run, words)
  local name, key, path = words[1]:lower(), words[2], tostring(words[3])
  if name == 'json.arrpop' and path:lower() == 'format' and words[4] then
    return nil, "ERR 'json.arrpop' with FORMAT is refused: replicas would not execute it; omit the option"
  end
  local unsafe = not is_refused(words, 3) and unsafe_path(words, key, path)
  if unsafe then return nil, unsafe end
  local is_safe = not (path:find('[*,:?]') or path:find('..', 1, true))
    or name == 'json.numincrby' and math.abs(tonumber(words[4]) or 0) < 1e290
  if is_safe or is_refused(words, 3) then return run(unpack(words)) end
  local refusal = lacks(words, {'json.get', key}, {'json.set', key, '$', ''})
    or name:find('arr') and nested_matches(words, key, path, 'array')
  if refusal then return nil, refusal end
  include('json_log_failure.lua')
end
