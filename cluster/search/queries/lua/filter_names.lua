-- Finds the names in a FILTER that the module resolves differently after it has loaded a snapshot. Both
-- functions take an index as `describe` returns it, and return an error or nil.
-- luacheck: read globals as_map describe text, ignore 211/late_name 211/shared_name
local function paths_in_filter(info)
  local paths, filter = {}, text(as_map(info.index_definition).filter) or ''
  for name in filter:gsub('\\(.)', function(c) return '_' .. c:byte() end):gmatch('@([%w_\128-\255]+)') do
    paths[name] = name
  end
  for _, field in ipairs(info.attributes) do
    local name = text(field[4]):gsub('[^%w_\128-\255]', function(c) return '_' .. c:byte() end)
    paths[name] = paths[name] and text(field[2])
  end
  return paths
end
local function late_name(info)
  local paths = paths_in_filter(info)
  for at = 9, #ARGV - 1 do
    if ARGV[at]:upper() == 'AS' and (paths[ARGV[at + 1]] or ARGV[at - 1]) ~= ARGV[at - 1] then
      return 'ERR FT.ALTER is refused if it adds a name that the FILTER of the index uses, because the \z
        filter would see that field only after a failover: create the index with this field'
    end
  end
end
local function share_keys(one, other)
  one, other = as_map(one.index_definition), as_map(other.index_definition)
  for _, ours in ipairs(text(one.key_type) == text(other.key_type) and one.prefixes or {}) do
    for _, theirs in ipairs(other.prefixes) do
      if text(ours):sub(1, #text(theirs)) == text(theirs):sub(1, #text(ours)) then return true end
    end
  end
end
local function shared_name(info)
  local paths = paths_in_filter(info)
  for _, index in ipairs(next(paths) and redis.call('FT._LIST') or {}) do
    local other = describe(text(index))
    for name, path in pairs(other and share_keys(info, other) and paths_in_filter(other) or {}) do
      if (paths[name] or path) ~= path then
        return 'ERR The FILTER of another index of these keys uses @' .. name .. ' for another path, and \z
          the search module would mix them up: give the field another name with AS'
      end
    end
  end
end
