-- Filters are read in chunks, because they may be too large to copy. SCANDUMP omits an empty cuckoo filter.
-- luacheck: ignore 211/hashes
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
documents['without floats'] = function(key)
  return redis.sha1hex((redis.call('json.get', key):gsub('%f[%d]%d+[.e][-+e%d]+', '')))
end
local hashes = {
  ['__JSON__'] = documents[ARGV[1]],
  ['__BLOOM__'] = function(key) return filter('bf', key) end,
  ['__CUCKOO__'] = function(key) return filter('cf', key) end,
  ['__SKETCH__'] = dumped,
}
