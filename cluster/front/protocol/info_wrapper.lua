-- Wraps a call of INFO, so that its reply has the node's values instead of the engine's.
-- luacheck: ignore 211/azimuth_info
local function azimuth_info(call, here)
  local function told(text)
    local place = __PLACE__
    place = type(place) == 'table' and place.verbatim_string and place.verbatim_string.string or place
    place = tostring(place):match('azimuth(;[^\r]*)') or ''
    return (text:gsub('\n([%w_]+):[^\r\n]*', function(name)
      local value = place:match(';' .. name .. '=([^;]*)')
      return value and '\n' .. name .. ':' .. value
    end))
  end
  local function pass(reply, ...)
    if type(reply) == 'string' then reply = told(reply) end
    local verbatim = type(reply) == 'table' and reply.verbatim_string
    if verbatim then verbatim.string = told(verbatim.string) end
    return reply, ...
  end
  return function(...) return pass(here(call, ...)) end
end
