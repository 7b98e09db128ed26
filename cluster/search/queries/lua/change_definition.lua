-- ARGV: the stamp, the new part in hex, the second word of the command in hex, and the command.
-- luacheck: read globals aliases describe dictionaries is_recorded records_of schema_hash terms text
-- luacheck: read globals late_name shared_name
include('helpers.lua')
include('filter_names.lua')
include('records.lua')
local stamp, parts, name_term, command = ARGV[1], ARGV[2], 'n' .. ARGV[3], ARGV[4]:upper()
local function run(first_term)
  if not first_term or #ARGV < first_term then return redis.pcall(unpack(ARGV, 4)) end
  local reply
  for at = first_term, #ARGV, 4000 do  -- Lua limits the number of arguments
    local words = {unpack(ARGV, 4, first_term - 1)}
    for each = at, math.min(at + 3999, #ARGV) do words[#words + 1] = ARGV[each] end
    local more = redis.pcall(unpack(words))
    if type(more) == 'table' and more.err then return more end
    reply = type(more) == 'number' and more + (reply or 0) or more
  end
  return reply
end
local function remove(dictionary, kinds)
  for _, term in ipairs(terms(dictionary)) do
    if kinds:find(term:sub(1, 1), 1, true) then redis.call('FT.DICTDEL', dictionary, term) end
  end
end
local is_alias, is_dictionary = command:find('^FT.ALIAS'), command:find('^FT.DICT')
local before = not (is_alias or is_dictionary or command == 'FT.CREATE') and describe(ARGV[5])
if command == 'FT.ALTER' and before and (ARGV[9] or ''):upper() == 'AS' then
  for _, field in ipairs(before.attributes) do
    if text(field[4]) == ARGV[8] then return redis.error_reply('__ALTER_REFUSAL__') end
  end
end
local refusal = __IS_FROM_CLIENT__ and command == 'FT.ALTER' and before and late_name(before)
if refusal then return redis.error_reply(refusal) end
local records_parts = command == 'FT.CREATE' or before and is_recorded(before)
local reply = run(is_dictionary and 6 or command == 'FT.SYNUPDATE' and 7)
if type(reply) == 'table' and reply.err then return reply end
refusal = __IS_FROM_CLIENT__ and command == 'FT.CREATE' and shared_name(describe(ARGV[5]))
if refusal then
  redis.call('FT.DROPINDEX', ARGV[5])
  return redis.error_reply(refusal)
end
if is_alias or is_dictionary then
  local is_gone = command == 'FT.ALIASDEL'
  redis.call(is_gone and 'FT.DICTDEL' or 'FT.DICTADD', is_alias and aliases or dictionaries, name_term)
  return reply
end
local name = before and text(before.index_name) or ARGV[5]
local records, is_dropped = records_of(name), command:find('^FT.DROP')
remove(records, before and records_parts and not is_dropped and 'sh' or 'shd')
if is_dropped then return reply end
if records_parts then
  local number = #terms(records)
  for at = 1, #parts, __PIECE_CHARS__ do
    number = number + 1
    redis.call('FT.DICTADD', records, ('d%06d %s'):format(number, parts:sub(at, at + __PIECE_END__)))
  end
  redis.call('FT.DICTADD', records, schema_hash(describe(name)))
end
redis.call('FT.DICTADD', records, 's' .. stamp)
return command == 'FT.INFO' and redis.status_reply('OK') or reply
