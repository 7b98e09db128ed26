-- ARGV: the index, its stamp, the size of a batch, and the commands that create the index if it has a graph.
-- KEYS, if there are any, are the only documents to delete.
-- Returns '' if no documents are left, and otherwise a hash of the deleted keys.
-- luacheck: read globals aliases describe recorded_names stamp_of text
include('helpers.lua')
include('stamp.lua')
include('recorded_names.lua')
local name, batch = ARGV[1], tonumber(ARGV[3])
if stamp_of(name) ~= ARGV[2] then return redis.error_reply('TRYAGAIN The index was changed meanwhile') end
local function documents(run, count)
  return run('FT.SEARCH', name, '*', 'NOCONTENT', 'WITHOUTCOUNT', 'TIMEOUT', 0, 'LIMIT', 0, count)
end
local function unlink(found)
  for at = 2, #found, 4000 do redis.call('UNLINK', unpack(found, at, math.min(at + 3999, #found))) end
end
local function maybe_empty()
  local info = describe(name)
  local count = info and tonumber(text(info.indexing)) == 0 and tonumber(text(info.num_docs)) or 0
  if count < batch or count > __DOCUMENTS_MAX__ then return false end
  local found, bytes = documents(redis.pcall, count + 1), 0
  for at = 2, #found do bytes = bytes + #found[at] end
  if found.err or #found > count + 1 or bytes > __KEY_BYTES_MAX__ then return false end
  local commands = cmsgpack.unpack(ARGV[4])
  for _, alias in ipairs(recorded_names(aliases)) do
    if text((describe(alias) or {}).index_name) == name and alias ~= name then
      commands[#commands + 1] = {'FT.ALIASADD', alias, name}
    end
  end
  redis.call('FT.DROPINDEX', name)
  unlink(found)
  for _, words in ipairs(commands) do redis.call(unpack(words)) end
  return true
end
if KEYS[1] then
  unlink(redis.call('FT.SEARCH', name, '*', 'NOCONTENT', 'LIMIT', 0, batch, 'INKEYS', #KEYS, unpack(KEYS)))
  return redis.sha1hex(table.concat(KEYS, ' '))
end
if ARGV[4] and maybe_empty() then return '' end
local found = documents(redis.call, batch)
unlink(found)
return #found > batch and redis.sha1hex(table.concat(found, ' ', 2)) or ''
