-- luacheck: read globals header_too_big is_refused lacks too_large
include('cuckoo_header.lua')
local function rewrite(run, words)
  if is_refused(words, 4, 4) then return run(unpack(words)) end
  if tonumber(words[3]) == 1 then
    local refusal = header_too_big(words)
    if refusal then return nil, refusal end
    return run(unpack(words))
  end
  local key = words[2]
  local refusal = lacks(words, {'memory', 'usage', key}, {'pexpiretime', key}, {'dump', key},
    {'restore', key, 0, ''})
  refusal = refusal or too_large(words, {''}, redis.call('memory', 'usage', key) or 0)
  if refusal then return nil, (refusal:gsub(': $', ': add the items again, or import a snapshot')) end
  local reply = run(unpack(words))
  if reply.err then return reply end
  local expiry = ('%.0f'):format(math.max(0, redis.call('pexpiretime', key)))
  redis.call('restore', key, expiry, redis.call('dump', key), 'replace', 'absttl')
  return reply
end
