-- For the wrapper in guard.lua. In the log, this spelling marks a relayed message (shard/publications.py).
-- luacheck: read globals at_replica call here name
if at_replica and type(name) == 'string' and name:lower():find('^s?publish$') then
  local reply = {err = 'READONLY Send a script that publishes to a primary'}
  return call == redis.pcall and reply or here(error, reply)
end
if name == 'PUBLIsH' then return here(call, 'PUBLISH', select(2, ...)) end
