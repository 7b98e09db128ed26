-- Runs an aggregation with GROUPBY on the served documents.
-- Returns RESP2 replies that together cover each of them once, or '' if there are too many matches.
-- luacheck: read globals request call list_served reply_of
include('served_matches.lua')

local function needs_position(key) return not request.query_by_key or key:find('\0', 1, true) end

-- Divides the served matches into ranges of consecutive positions, and the keys outside of these ranges. Each
-- range begins with a key that `needs_position` accepts. Also returns how many matches the ranges must read.
local function divide(keys)
  local key_of, needs_ranges = {}, false
  for _, key in ipairs(keys) do needs_ranges = needs_ranges or needs_position(key) end
  if not needs_ranges then return {}, keys, 0 end
  local listed, ids = list_served(true)
  for at, id in ipairs(ids) do key_of[id] = listed[at] end
  local rows = call(request.query, {'WITHRAWIDS', 'NOCONTENT', 'LIMIT', 0, request.matches_max})
  local ranges, others, reads, range = {}, {}, 0, nil
  for at = 2, #rows do
    local key = key_of[rows[at]]
    if not key then
      range = nil
    elseif range then
      range.count = range.count + 1
    elseif needs_position(key) then
      range = {offset = at - 2, count = 1}
      ranges[#ranges + 1], reads = range, reads + at
    else
      others[#others + 1] = key
    end
  end
  return ranges, others, reads
end

return reply_of(function()
  local keys, _, matches = list_served()
  if not keys then return '' end
  if #keys == matches then return {call(request.query, request.steps)} end
  local ranges, others, reads = divide(keys)
  if reads > request.reads_max then return '' end
  local results = {call(request.query_by_key or request.query, {'INKEYS', #others}, others, request.steps)}
  for at, range in ipairs(ranges) do
    results[at + 1] = call(request.query, {'LIMIT', range.offset, range.count}, request.steps)
  end
  return results
end)
