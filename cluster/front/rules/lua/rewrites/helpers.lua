-- The Lua of a `Replacement` defines the function `rewrite`. It takes `run`, which executes a command as the
-- caller asked (`call` or `pcall`), and the command's words. It returns the reply, or nil and an error. It
-- must work after `redis.setresp(3)`, where a null leaves a hole in an array and a score is a table.
--
-- The engine itself reports a wrong number of arguments and missing rights: such a command `is_refused`.
-- `lacks` takes the commands that a rewrite needs, and `too_large` the array that it would log.
-- luacheck: ignore 211/in_chunks 211/is_refused 211/lacks 211/too_large
local function is_refused(words, least, most)
  return #words < least or #words > (most or #words) or not redis.acl_check_cmd(unpack(words))
end
local function lacks(words, ...)
  for _, needed in ipairs{...} do
    if not redis.acl_check_cmd(unpack(needed)) then
      return 'NOPERM To give all replicas the same result, this ' .. words[1]:upper() .. ' also runs '
        .. needed[1]:upper() .. ': grant the user +' .. needed[1] .. ' and access to the key'
    end
  end
end
local function too_large(words, items, overhead, more)
  local bytes = 0
  for _, item in pairs(items) do bytes = bytes + #(item or '') + overhead end
  for _, item in pairs(more or {}) do bytes = bytes + #item end
  return bytes > __BYTES_MAX__ and 'ERR The result of this ' .. words[1]:upper() .. ' has to be logged by \z
    value and is larger than __MB_MAX__ MB: '
end
local function in_chunks(name, key, items)
  for at = 1, #items, 4000 do redis.call(name, key, unpack(items, at, math.min(at + 3999, #items))) end
end
