-- `may_be_nested` searches the matches for the path's last step. If that search fails, for example at the
-- module's limit of recursion, several matches count as nested.
--
-- Growing an array moves its elements, but not the members of an object among them. So a path that ends with
-- a name is safe for ARRAPPEND and ARRINSERT.
--
-- The module's JSON.SET of a whole document removes the key's expiry time, so that is set again.
-- luacheck: read globals from_root is_refused lacks
include('json_from_root.lua')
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
  local name, key, path = words[1]:lower(), words[2], from_root(words[3])
  local grows, descends = name == 'json.arrappend' or name == 'json.arrinsert', path:find('..', 1, true)
  if descends and not (name:find('num') or grows and path:find('%.[%a_][%w_]*$')) then
    local refusal = lacks(words, {'json.type', key}) or may_be_nested(key, path) and 'ERR ' .. name:upper()
      .. ' is refused: matches of the path may lie inside each other, which can crash valkey-json; use \z
      paths without .. and update the innermost values first'
    if refusal then return nil, refusal end
  end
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
