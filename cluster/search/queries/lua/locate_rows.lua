-- Finds the first `request.count` hits or rows of a query that belong to served documents.
-- Returns the fields of `_Page` (slot_filter.py) as one packed string, or '' if there are too many matches.
-- luacheck: read globals request call list_served reply_of
include('served_matches.lua')

-- Returns the identifiers and positions of the first `count` rows that `is_wanted` accepts.
local function locate(count, is_wanted)
  local fetched = 2 * count + 1000
  while true do
    fetched = math.min(fetched, request.matches_max)
    local rows = count > 0 and call(request.rows, {'LIMIT', 0, fetched}) or {}
    local identifiers, positions = {}, {}
    for at = 2, #rows do
      if #positions == count then break end
      if is_wanted(rows[at]) then
        identifiers[#identifiers + 1], positions[#positions + 1] = rows[at], at - 2
      end
    end
    if #positions == count or #rows <= fetched then return identifiers, positions end
    if fetched == request.matches_max then return end
    fetched = 16 * fetched
  end
end

return reply_of(function()
  local keys, ids, matches = list_served(not request.is_search)
  if not keys then return '' end
  local total, served = #keys, {}
  for _, identifier in ipairs(request.is_search and keys or ids) do served[identifier] = true end
  local identifiers, positions = locate(math.min(request.count, total), function(row) return served[row] end)
  if not identifiers then return '' end
  -- Without SORTBY, an aggregation counts only the documents that it has read up to its last row.
  if request.ends_at_limit and #positions == request.count and request.count > 0 then
    for _, id in ipairs(ids) do
      if id > identifiers[request.count] then total = total - 1 end
    end
  end
  return cmsgpack.pack({identifiers, positions, total, matches})
end)
