-- A replica still has the expired fields that HSETEX overwrites, so KEEPTTL keeps their time there, and FNX
-- sets nothing. Lua cannot pass more than 8,000 arguments.
-- luacheck: read globals is_refused field_time lacks_for_field last_options log_field
include('../options.lua')
include('field_by_value.lua')
local function rewrite(run, words)
  local key, options = words[2], last_options(words, 3, {ex = 1, px = 1, exat = 1, pxat = 1})
  local fields, depends = options.fields, options.keepttl or options.fnx
  if depends and #words > 7807 then
    return nil, 'ERR HSETEX with KEEPTTL or FNX takes at most 3900 fields: send them in several commands'
  end
  if not (depends and fields) or is_refused(words, 6) then return run(unpack(words)) end
  local refusal = lacks_for_field(words, key)
  if refusal then return nil, refusal end
  local new_fields = {}
  for at = fields.first + 2, math.min(fields.last, #words), 2 do
    if field_time(key, words[at]) == -2 then new_fields[#new_fields + 1] = words[at] end
  end
  local reply = run(unpack(words))
  for _, field in ipairs(reply == 1 and new_fields or {}) do log_field(key, field) end
  return reply
end
