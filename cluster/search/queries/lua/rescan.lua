-- Nothing can be missing unless this engine has run both a scan and a renewal. A skipped key counts as a
-- failure of the index, but of none of its fields. A FILTER skips keys without a count, and no skipped hash
-- field is counted. valkey-search, whose FT.INFO has `backfill_in_progress`, indexes a key at each renewal.
-- luacheck: read globals as_map describe text
include('helpers.lua')
local stats = redis.call('INFO', 'commandstats'):lower()
-- The node resets the statistics at the engine's start, and then runs SCRIPT DEBUG, which clients cannot.
local was_reset = stats:find('cmdstat_config|resetstat', 1, true)
  and not stats:find('cmdstat_script|debug', 1, true)
local function has_run(names)
  if was_reset then return true end
  for name in names:gmatch('%S+') do
    if stats:find('cmdstat_' .. name, 1, true) then return true end
  end
end
local function failures(info)
  return tonumber(as_map(info['Index Errors'] or {})['indexing failures']) or 0
end
if not has_run('ft.create ft._create ft.alter ft._alter ft.synupdate') then return end
local renews_keys, renews_fields = has_run('pexpireat persist'), has_run('hpexpireat hpersist')
for _, name in ipairs((renews_keys or renews_fields) and redis.pcall('FT._LIST') or {}) do
  local info = describe(text(name)) or {}
  local skipped, rule = failures(info), as_map(info.index_definition or {})
  for _, field in ipairs(info['field statistics'] or {}) do skipped = skipped - failures(as_map(field)) end
  local may_lack = renews_keys and (skipped > 0 or rule.filter)
    or renews_fields and text(rule.key_type) == 'HASH'
  if may_lack and not info.backfill_in_progress then
    redis.call('FT.SYNUPDATE', text(name), ARGV[1], ARGV[1])
  end
end
