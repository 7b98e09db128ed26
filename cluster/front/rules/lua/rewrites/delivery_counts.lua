-- XCLAIM with JUSTID leaves the delivery count of an entry as it is, and logs it. An entry without fields has
-- been deleted: the read has not counted it, and XCLAIM would remove it. A user without XCLAIM only reads.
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
  local reply = run(unpack(call))
  if type(reply) ~= 'table' or reply.err then return reply end
  local count, is_read_again = (#words - streams_at) / 2, {}
  for at = streams_at + 1, streams_at + count do
    if option_name(words[at + count]) ~= '>' then is_read_again[tostring(words[at])] = true end
  end
  local function log(key, entries)
    if not (is_read_again[key] and redis.acl_check_cmd('xclaim', key, group, consumer, 0, 0)) then return end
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
