-- The SORT without STORE only measures the result: it compares by locale, and STORE compares bytes. An empty
-- result is logged as DEL, because a DEL after the SORT would change nothing and so would not be logged.
-- luacheck: read globals each_option in_chunks is_refused lacks too_large
include('../options.lua')
local function rewrite(run, words)
  if is_refused(words, 2) then return run(unpack(words)) end
  local preview, seen, to = {words[1], words[2], 'get', '#'}, {}
  for option, at, last in each_option(words, 3, {by = 1, get = 1, store = 1, limit = 2}) do
    if last > #words then return run(unpack(words)) end
    if option == 'store' then to = words[last] else
      for each = at, last do preview[#preview + 1] = words[each] end
    end
    if (option == 'by' or option == 'get') and tostring(words[last]):find('*', 1, true) then
      seen[option], seen.field = true, seen.field or words[last]:find('->', 1, true)
    end
    seen.alpha = seen.alpha or option == 'alpha'
  end
  if not (to and (seen.field or seen.by and seen.alpha)) then return run(unpack(words)) end
  local refusal = lacks(words, {'lrange', to, 0, -1}, {'del', to}, {'rpush', to, ''})
  if refusal then return nil, refusal end
  local rows = redis.pcall(unpack(preview))
  if not next(rows) then redis.call('del', to) return 0 end
  refusal = not rows.err and too_large(words, rows, 16 + #tostring(to) / 4000)
  if refusal then return nil, refusal .. 'store it in parts with LIMIT' end
  local reply = run(unpack(words))
  if type(reply) ~= 'number' then return reply end
  rows = redis.call('lrange', to, 0, -1)
  redis.call('del', to)
  in_chunks('rpush', to, rows)
  return reply
end
