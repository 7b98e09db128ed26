-- Local variables shadow the globals, also for code that is compiled later. While a library loads, the engine
-- gives it a different `redis`, and no other global.
-- luacheck: read globals azimuth_keys, ignore 211/replace
local function azimuth_all() return _G end
local redis, server, _G, getfenv, load, loadstring = redis do
  local first, loading = redis -- luacheck: ignore 221 (while_loading.lua sets it)
  local function replace()
    if _G then return end
    local real = azimuth_all()
    local function copy(from)
      local to = {}
      for name, value in pairs(from) do to[name] = value end
      return setmetatable(to, {
        __index = function(_, name) return from[name] end,
        __newindex = function(_, name, value) from[name] = value end,
      })
    end
    local function here(f, ...) return f(...) end
    if loading then setmetatable(loading, {__index = first, __newindex = first}) end
    redis, _G = copy(real.redis), copy(real)
    server, redis.call, redis.pcall = redis, azimuth_keys(redis.call, here), azimuth_keys(redis.pcall, here)
    -- The engine checks the argument. A write that is not replicated would be lost in a failover.
    function redis.set_repl(...) real.redis.set_repl(...) real.redis.set_repl(real.redis.REPL_ALL) end
    function getfenv(of)
      local found = real.getfenv(type(of) == 'number' and of > 0 and of + 1 or of or 2)
      return rawget(found, 'redis') == real.redis and _G or getmetatable(found)
        and getmetatable(found).__index == real and _G or found
    end
    function loadstring(text, name)
      local chunk, why = real.loadstring(text, name)
      if not chunk then return chunk, why end
      local head = 'local redis, server, _G, getfenv, load, loadstring = ... return function(...) '
      chunk = real.loadstring(head .. text .. '\nend', name or text)
      return chunk(redis, server, _G, getfenv, load, loadstring)
    end
    function load(read, name)
      local pieces = {}
      for piece in read do
        if piece == '' then break end
        pieces[#pieces + 1] = piece
      end
      return loadstring(table.concat(pieces), name or '=(load)')
    end
    _G.redis, _G._G, _G.load, _G.loadstring = redis, _G, load, loadstring
    for name, ours in pairs{server = server, getfenv = getfenv} do
      if rawget(_G, name) then _G[name] = ours end
    end
  end
  __START__()
end
