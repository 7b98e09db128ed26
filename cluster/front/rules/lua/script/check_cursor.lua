-- Without permission for INFO, a library invents a mark, which is lost with its engine like the real one.
-- luacheck: globals mark, read globals ask call cursor_at here mark_of name one_key scan
local at = not one_key and cursor_at[tostring(name):lower()]
if at then
  if not mark then
    local _, run_id = ask()
    if run_id == false then
      local now = redis.acl_check_cmd('time') and redis.call('time') or {}
      run_id = redis.sha1hex(tostring(now) .. table.concat(now))
    end
    mark = run_id and mark_of(run_id)
  end
  return scan(mark, at, here, call, ...)
end
