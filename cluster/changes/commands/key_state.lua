-- luacheck: ignore 211/state
-- Returns a hash of what WATCH does not notice in a stream: its counters, groups and pending entries.
local function stream_details(key)
  local parts = {}
  local function add(reply, ...)
    local fields = {}
    for at = 1, #reply, 2 do fields[reply[at]] = reply[at + 1] end
    for _, name in ipairs({...}) do parts[#parts + 1] = fields[name] or '' end
    return fields
  end
  add(redis.call('XINFO', 'STREAM', key), 'length', 'last-generated-id', 'entries-added')
  for _, reply in ipairs(redis.call('XINFO', 'GROUPS', key)) do
    local group = add(reply, 'name', 'consumers', 'pending', 'last-delivered-id')
    for _, entry in ipairs(redis.call('XPENDING', key, group.name, '-', '+', group.pending)) do
      parts[#parts + 1] = entry[1] .. ' ' .. entry[2] .. ' ' .. entry[4]
    end
  end
  return redis.sha1hex(table.concat(parts, '\n'))
end

-- Returns the fields of `KeyState`. The payload is left out if the key needs more memory than `bytes_max`.
local function state(key, bytes_max)
  local kind = redis.call('TYPE', key).ok
  local is_dumped = bytes_max < 0 or (redis.call('MEMORY', 'USAGE', key) or 0) <= bytes_max
  return {
    kind,
    string.format('%.0f', redis.call('PEXPIRETIME', key)),
    is_dumped and redis.call('DUMP', key) or '',
    kind == 'stream' and stream_details(key) or '',
    kind == 'hash' and redis.call('HLEN', key) or 0,
  }
end
