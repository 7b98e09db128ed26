-- For the wrapper in guard.lua. In the log, this spelling marks a relayed message (shard/publications.py).
-- luacheck: read globals call here name
if name == 'PUBLIsH' then return here(call, 'PUBLISH', select(2, ...)) end
