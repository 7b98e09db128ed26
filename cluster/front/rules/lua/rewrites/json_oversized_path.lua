-- \124 is |, which an ACL rule that names the script must not contain.
-- luacheck: ignore 211/oversized_path
local function oversized_path(path)
  path = tostring(path)
  if #path > __PATH_PARTS_MAX__ and #path:gsub('[^.[(&\124]+', '') > __PATH_PARTS_MAX__ then
    return 'ERR the path has more than __PATH_PARTS_MAX__ steps and operators, which can crash RedisJSON'
  end
  for indexes in path:gmatch('%[([-%d ,:]+)') do
    if indexes:find(('%d'):rep(19)) then return 'ERR array index out of range: it has more than 18 digits' end
  end
end
