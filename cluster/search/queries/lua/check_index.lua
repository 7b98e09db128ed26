-- ARGV: the index, 1 if queued writes count as filling, the reply of an earlier check or '', and optionally
-- an FT.SEARCH … NOCONTENT.
-- luacheck: read globals as_map describe stamp_of text
include('helpers.lua')
include('stamp.lua')
-- The prefixes select FT.* and the FLUSH commands. A plain search is much faster than a pattern.
local function version_of(stamp)
  local parts, stats = {stamp}, redis.call('INFO', 'commandstats')
  for _, prefix in ipairs({'_FT', '_ft', '_fl'}) do
    local at = stats:find(prefix, 1, true)
    while at do
      local colon, line_end = stats:find(':', at, true), stats:find('\r', at, true)
      if not ('__READS__'):find(' ' .. stats:sub(at + 1, colon - 1):lower() .. ' ', 1, true) then
        parts[#parts + 1] = stats:sub(at, line_end)
      end
      at = stats:find(prefix, line_end, true)
    end
  end
  table.sort(parts)
  return redis.sha1hex(table.concat(parts, ' '))
end
local function read_state()
  local info = describe(ARGV[1])
  if not info then return end
  local is_filling = tonumber(text(info.indexing or info.backfill_in_progress)) ~= 0
    or ARGV[2] == '1' and (tonumber(text(info.mutation_queue_size)) or 0) > 0
  local name, prefixes = text(info.index_name), {}
  for at, prefix in ipairs(as_map(info.index_definition).prefixes or {}) do prefixes[at] = text(prefix) end
  local filled = tonumber(text(info.percent_indexed or info.backfill_complete_percent)) or 0
  local percent, stamp = is_filling and math.floor(100 * filled) or 100, stamp_of(name)
  local is_reusable = not is_filling and name == ARGV[1] and stamp ~= ''
  return {name, stamp, prefixes, is_filling, percent, is_reusable and version_of(stamp) or nil}
end
local state = ARGV[3] ~= '' and cmsgpack.unpack(ARGV[3])
if not state or state[6] ~= version_of(stamp_of(ARGV[1])) then state = read_state() end
if not state then return '' end
local policy = redis.pcall('FT.CONFIG', 'GET', 'ON_TIMEOUT')
if policy[1] and text(policy[1][2]) ~= 'fail' then redis.call('FT.CONFIG', 'SET', 'ON_TIMEOUT', 'FAIL') end
local function deletes_expired()
  local found, existing = redis.call(unpack(ARGV, 4)), 0
  for at = 2, #found, 4000 do
    existing = existing + redis.call('EXISTS', unpack(found, at, math.min(at + 3999, #found)))
  end
  return existing < #found - 1
end
local is_filling = state[4]
if ARGV[4] and not is_filling and redis.call('INFO', 'keyspace'):find('db0:keys=%d+,expires=[1-9]') then
  for _ = 1, __EXPIRY_ROUNDS_MAX__ do
    local is_valid, has_deleted = pcall(deletes_expired)  -- the query itself will report an error
    if not (is_valid and has_deleted) then break end
  end
end
return cmsgpack.pack(state)
