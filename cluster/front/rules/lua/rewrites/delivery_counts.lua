-- XCLAIM with JUSTID leaves the delivery count of an entry as it is, and logs it. An entry without fields has
-- been deleted: the read has not counted it, and XCLAIM would remove it. XAUTOCLAIM does the same for one
-- entry. access/acl_rules.py lets most other users run XCLAIM here, and the rest only read.
-- A read of pending entries never waits, so BLOCK, which Redis 7.0 refuses in scripts, is left out.
-- luacheck: read globals each_option option_name
include('../options.lua')
local function rewrite(run, words, alone)
  local call, group, consumer, streams_at = {words[1]}
  for name, first, last in each_option(words, 2, {block = 1, claim = 1, count = 1, group = 2}) do
    if name == 'group' then group, consumer = words[first + 1], words[last] end
    if name == 'streams' then streams_at, last = first, #words end
    if not (alone and name == 'block' and tostring(words[last]):find('^%d+$')) then
      for at = first, last do call[#call + 1] = words[at] end
    end
    if streams_at then break end
  end
  local count, claims = math.floor((#words - (streams_at or #words)) / 2), {}
  local function may(name, key) return redis.acl_check_cmd(name, key, 'group', 'consumer', 0, 0) and name end
  for at = #words - 2 * count + 1, #words - count do
    local key = tostring(words[at])
    if option_name(words[at + count]) ~= '>' then
      claims[key] = may('xclaim', key) or may('xautoclaim', key)
    end
  end
  local reply = run(unpack(call))
  if type(reply) ~= 'table' or reply.err then return reply end
  local function log(key, entries)
    for _, entry in ipairs(claims[key] == 'xautoclaim' and entries or {}) do
      if entry[2] then redis.call('xautoclaim', key, group, consumer, 0, entry[1], 'COUNT', 1, 'JUSTID') end
    end
    if claims[key] ~= 'xclaim' then return end
    for first = 1, #entries, 4000 do
      local ids = {}
      for at = first, math.min(first + 3999, #entries) do
        if entries[at][2] then ids[#ids + 1] = entries[at][1] end
      end
      ids[#ids + 1] = 'JUSTID'
      if #ids > 1 then redis.call('xclaim', key, group, consumer, 0, unpack(ids)) end
    end
  end
  for key, entries in pairs(reply.map or {}) do log(key, entries) end
  for _, stream in ipairs(reply) do log(stream[1], stream[2]) end
  return reply
end
