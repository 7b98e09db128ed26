-- luacheck: ignore 211/primary
local is_write = {}
for _, name in ipairs(redis.call('COMMAND', 'LIST', 'FILTERBY', 'ACLCAT', 'write')) do
  is_write[name] = not name:find('^function|')
end
local info, writes = redis.call('INFO', 'server', 'replication', 'commandstats'), 0
-- A client's reset of the statistics may hide writes. The node's own reset, at the engine's start, is
-- followed by SCRIPT DEBUG, which clients cannot run.
is_write['config|resetstat'] = not info:find('cmdstat_script|debug', 1, true)
for name, calls, failed in info:gmatch('cmdstat_([^:]+):calls=(%d+),[^\r]*failed_calls=(%d+)') do
  if is_write[name] then writes = writes + calls - failed end
end
local primary = info:match('run_id:(%x+)') .. info:match('master_replid:(%x+)')
