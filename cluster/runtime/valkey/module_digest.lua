-- Filters are read in chunks, because they may be too large to copy. SCANDUMP omits an empty cuckoo filter.
redis.set_repl(redis.REPL_NONE)
local function filter(family, key)
  local hash, cursor = family == 'cf' and redis.call('cf.debug', key) or '', 0
  repeat
    local chunk = redis.call(family .. '.scandump', key, ('%.0f'):format(cursor))
    cursor, hash = chunk[1], redis.sha1hex(hash .. redis.sha1hex(chunk[2] or ''))
  until cursor == 0
  return hash
end
local function dumped(key) return redis.sha1hex(redis.call('dump', key):sub(1, -1 - __TRAILER_BYTES__)) end
local documents = {['as stored'] = dumped}
documents['as saved'] = function(key)
  local copy = '\0azimuth.digest'
  while redis.call('exists', copy) == 1 do copy = copy .. '+' end
  redis.call('restore', copy, 0, redis.call('dump', key))
  local hash = dumped(copy)
  redis.call('del', copy)
  return hash
end
local functions = {
  document = documents[ARGV[1]],
  bloom = function(key) return filter('bf', key) end,
  cuckoo = function(key) return filter('cf', key) end,
  dump = dumped,
}
local hashes = {}
for kind, name in ('__TYPES__'):gmatch('(%S+)=(%a+)') do hashes[kind] = functions[name] end
local function has(command, ...) return (pcall(redis.acl_check_cmd, command, 'key', 'item', ...)) end
if not (has('json.get') or has('bf.add')) then return '0' end
local reloads_documents = ARGV[1] == 'as saved' and not has('json.numpowby', 1) -- only RedisJSON has it
local function reload(key)
  local expiry = ('%.0f'):format(math.max(0, redis.call('pexpiretime', key)))
  redis.call('restore', key, expiry, redis.call('dump', key), 'replace', 'absttl')
end
local sum = {0, 0, 0, 0, 0}
for database in redis.call('info', 'keyspace'):gmatch('db(%d+):') do
  redis.call('select', database)
  local cursor, seen = '0', {}
  repeat
    local page = redis.call('scan', cursor, 'count', 1000)
    cursor = page[1]
    for _, key in ipairs(page[2]) do
      local hash = hashes[redis.call('type', key).ok]
      if reloads_documents and hash == functions.document then reload(key) end
      if hash and not seen[key] and redis.call('pexpiretime', key) == -1 then
        seen[key], hash = true, redis.sha1hex(database .. ' ' .. hash(key) .. key)
        for at = 1, 5 do sum[at] = bit.bxor(sum[at], tonumber(hash:sub(8 * at - 7, 8 * at), 16)) end
      end
    end
  until cursor == '0'
end
for at = 1, 5 do sum[at] = bit.tohex(sum[at]) end
return table.concat(sum)
