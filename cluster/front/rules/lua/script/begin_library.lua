-- `ask` returns the slots and the `run_id`. Azimuth's engines have no TCP port, and Redis has no INFO field
-- that can carry the slots.
-- luacheck: globals ask azimuth_calls found slots, read globals begin
function ask()
  local command = 'info'
  if not redis.acl_check_cmd(command) then return '?', false end
  local text = redis.call(command, 'server')
  if type(text) == 'table' then text = text.verbatim_string.string end
  local at = text:find(';slots=', 1, true)
  local bitmap_at = text:find(';slot_bitmap=x', 1, true)
  local told = bitmap_at and text:match('=(x%x+)', bitmap_at) or at and text:match('=([%d,-]*)', at)
    or text:find('tcp_port:0', 1, true) and not text:find('valkey_version:', 1, true) and '?'
  return told or '0-16383', told and text:match(':(%x+)', text:find('run_id:', 1, true)) or nil
end
function azimuth_calls(register, on_call)
  local function begun(callback)
    return function(keys, args)
      begin(keys)
      slots, found = nil, {}
      if on_call then on_call() end
      return callback(keys, args)
    end
  end
  return function(...)
    local spec, callback, more = ...
    if callback and not more then return register(spec, begun(callback)) end
    if spec and spec.callback then spec.callback = begun(spec.callback) end
    return register(...)
  end
end
