-- The logic of cursors.py, for scripts. `mark` is nil on a server that is not Azimuth.
-- luacheck: ignore 211/cursor_at 211/mark_of 211/scan
local cursor_at = {scan = 2, hscan = 3, sscan = 3, zscan = 3}
local function mark_of(run_id) return tostring(tonumber(run_id:sub(1, 10), 16) + 1e12) end
local function scan(mark, at, here, call, ...)
  if not mark then return here(call, ...) end
  local function marked(place)
    if #place == 1 then place = '0' .. place end
    return (#place - 1) .. mark:sub(#place + 1) .. place
  end
  local words = {...}
  local cursor = tostring(words[at])
  if cursor:find('^[1-9]%d*$') then
    local place = cursor:sub(-1 - cursor:sub(1, 1))
    words[at] = marked(place) == cursor and tostring(place + 0) or '0'
  end
  local reply = here(call, unpack(words, 1, select('#', ...)))
  if reply[1] and reply[1] ~= '0' then reply[1] = marked(reply[1]) end
  return reply
end
