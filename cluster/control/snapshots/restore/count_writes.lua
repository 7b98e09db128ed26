-- luacheck: ignore 211/primary
local is_write = {['config|resetstat'] = true}
for _, name in ipairs(redis.call('COMMAND', 'LIST', 'FILTERBY', 'ACLCAT', 'write')) do
  is_write[name] = not name:find('^function|')
end
local info, writes = redis.call('INFO', 'server', 'replication', 'commandstats'), 0
for name, calls, failed in info:gmatch('cmdstat_([^:]+):calls=(%d+),[^\r]*failed_calls=(%d+)') do
  if is_write[name] then writes = writes + calls - failed end
end
local primary = info:match('run_id:(%x+)') .. info:match('master_replid:(%x+)')
