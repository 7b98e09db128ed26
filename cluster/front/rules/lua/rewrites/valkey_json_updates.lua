-- `may_be_nested` searches the matches for the path's last step. If that search fails, for example at the
-- module's limit of recursion, several matches count as nested.
--
-- Growing an array moves its elements, but not the members of an object among them. So a path that ends with
-- a name is safe for ARRAPPEND and ARRINSERT.
--
-- The module's JSON.SET of a whole document removes the key's expiry time, so that is set again.
--
-- `too_deep` lets the module check the values inside one more array. The empty last value is invalid, so that
-- command changes nothing.
-- luacheck: read globals cjson.decode huge_step is_refused lacks module_path
include('valkey_json_path.lua')
local function too_deep(name, words)
  local trial = {unpack(words)}
  for at = name == 'json.arrinsert' and 5 or 4, #trial do trial[at] = '[' .. trial[at] .. ']' end
  trial[#trial + 1] = ''
  local reply = redis.pcall(unpack(trial))
  return type(reply) == 'table' and reply.err and reply.err:find('nesting') and reply.err
end
local function not_a_number(name, words, key, path)
  local operand = tonumber(tostring(words[4]):match('^%s*([-+.%deE]+)') or '')
  local refusal = 'OVERFLOW ' .. name:upper() .. ' is refused: a number is beyond the range of a double, so \z
    valkey-json could store a NaN and not load it again'
  if operand and math.abs(operand) == math.huge then return refusal end
  if operand ~= 0 or name ~= 'json.nummultby' then return end
  if lacks(words, {'json.get', key}) then return lacks(words, {'json.get', key}) end
  local matches = redis.pcall('json.get', key, path)
  for _, match in pairs(type(matches) == 'string' and cjson.decode(matches) or {}) do
    if match == math.huge or match == -math.huge then return refusal end
  end
end
local function may_be_nested(key, path)
  local matches = redis.pcall('json.type', key, path)
  if type(matches) ~= 'table' or #matches < 2 then return false end
  local step = path:match('%.([%a_][%w_]*)$') or path:match('%[%d+%]$') or '*'
  local inner = not path:find('%.%s*$') and redis.pcall('json.type', key, path .. '..' .. step)
  return type(inner) ~= 'table' or next(inner) ~= nil
end
local function run_and_log_failure(words, key) -- luacheck: ignore 212 (the included code uses them)
  include('json_log_failure.lua')
end
local function rewrite(run, words)
  if is_refused(words, 3) then return run(unpack(words)) end
  local name, key, path = words[1]:lower(), words[2], module_path(words[3])
  local grows, descends = name == 'json.arrappend' or name == 'json.arrinsert', path:find('..', 1, true)
  if huge_step(path) then return nil, huge_step(path) end
  if descends and not (name:find('num') or grows and path:find('%.[%a_][%w_]*$')) then
    local refusal = lacks(words, {'json.type', key}) or may_be_nested(key, path) and 'ERR ' .. name:upper()
      .. ' is refused: matches of the path may lie inside each other, which can crash valkey-json; use \z
      paths without .. and update the innermost values first'
    if refusal then return nil, refusal end
  end
  local unloadable = grows and too_deep(name, words)
    or name:find('num') and not_a_number(name, words, key, path)
  if unloadable then return nil, unloadable end
  local may_fail_halfway = name:find('num') or name == 'json.arrinsert'
  if not (may_fail_halfway and (descends or path:find('[*,:?]'))) then return run(unpack(words)) end
  local refusal = lacks(words, {'json.get', key}, {'json.set', key, '$', ''}, {'pexpiretime', key})
  local expiry = not refusal and redis.call('pexpiretime', key)
  refusal = refusal or expiry >= 0 and lacks(words, {'pexpireat', key, 0})
  if refusal then return nil, refusal end
  local reply, failure = run_and_log_failure(words, key)
  if failure and expiry >= 0 then redis.call('pexpireat', key, ('%.0f'):format(expiry)) end
  return reply, failure
end
