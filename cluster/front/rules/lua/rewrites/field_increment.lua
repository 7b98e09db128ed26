-- A replica would add to an expired field that the primary has ignored, so HINCRBY first sets such a field to
-- 0. Lua holds integers exactly only below 2^53, which matters if the reply goes to a client (`is_alone`).
-- luacheck: read globals is_refused field_time lacks_for_field log_field
include('field_by_value.lua')
local function rewrite(run, words, is_alone)
  if is_refused(words, 4, 4) then return run(unpack(words)) end
  local key, field, step = words[2], words[3], words[4]
  local refusal = lacks_for_field(words, key)
  if refusal then return nil, refusal end
  local time = field_time(key, field)
  if type(step) == 'number' then step = ('%.17g'):format(step) end
  if words[1]:lower() == 'hincrby' and (step == '0' or step:match('^%-?[1-9]%d*$')) then
    local before = time ~= -2 and tonumber(redis.call('hget', key, field)) or 0
    if is_alone and math.max(math.abs(before), math.abs(step), math.abs(before + step)) >= 2^53 then
      return nil, 'ERR HINCRBY takes only numbers below 2^53 on Valkey before 9.0.2: upgrade the engine'
    end
    if time == -2 and math.abs(step) < 2^63 then
      local reply = run('hset', key, field, 0)
      if type(reply) == 'table' then return reply end
    end
  end
  local reply = run(unpack(words))
  if time >= 0 and not (type(reply) == 'table' and reply.err) then log_field(key, field) end
  return reply
end
