-- The module recognizes the options of the INSERT commands by their first letters, and those of the RESERVE
-- commands at any position. Each sub-filter halves the error rate, which must not reach 0. Lua cannot pass
-- more than 8,000 arguments, so many items are inserted in parts.
-- luacheck: read globals too_big
include('filter_size.lua')
local function insert_in_parts(run, words, items_at)
  local replies = {}
  for first = items_at + 1, #words, 4000 do
    local part = {unpack(words, 1, items_at)}
    for at = first, math.min(first + 3999, #words) do part[#part + 1] = words[at] end
    local reply = run(unpack(part))
    if reply.err then return reply end
    for _, one in ipairs(reply) do replies[#replies + 1] = one end
    if type(reply[#reply]) == 'table' and reply[#reply].err then break end
  end
  return replies
end
local function rewrite(run, words)
  local name = words[1]:lower()
  local is_bloom, is_insert = name:find('^bf'), name:find('insert')
  local rate, capacity, expansion, bucket, items_at = 0.01, 100, 1, 2
  if not is_insert then
    rate, capacity = tonumber(words[3]) or 0, tonumber(words[is_bloom and 4 or 3]) or 0
  end
  for at = is_insert and 3 or 2, #words do
    local word, number = tostring(words[at]):lower(), tonumber(words[at + 1]) or 0
    if is_insert and word:find('^i') then items_at = at break end
    if name == 'cf.reserve' and at == #words and at > 3 and not tonumber(word) then
      return nil, 'ERR syntax error: each option of CF.RESERVE needs a number'
    elseif is_insert and word:find('^c') then capacity = number
    elseif is_insert and word:find('^er') then rate = number
    elseif word == 'bucketsize' then bucket = math.max(1, number)
    elseif word == 'expansion' or is_insert and word:find('^e') then
      expansion = math.max(expansion, number)
      if is_bloom and tostring(words[at + 1]) == '1' then words[at + 1] = 2 end
    end
  end
  if expansion > 32768 then return nil, 'ERR bad expansion: the limit is 32768' end
  local bytes = 0
  if not is_bloom and capacity >= bucket then
    bytes = bucket * 2 ^ math.ceil(math.log(math.floor(capacity / bucket)) / math.log(2) - 1e-12)
  elseif is_bloom and rate > 0 and rate < 1 then
    if rate < 1e-300 then return nil, 'ERR bad error rate: the minimum is 1e-300' end
    bytes = capacity * -math.log(rate / 2) / math.log(2) ^ 2 / 8
  end
  local refusal = too_big(words, bytes, expansion)
  if refusal then return nil, refusal end
  if items_at and #words > 7000 then return insert_in_parts(run, words, items_at) end
  return run(unpack(words))
end
