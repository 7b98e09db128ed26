-- `overlaps` records an update in a tree of the paths' leading names and indexes. A node has the entry 1 if
-- an earlier update replaces its structure, and 2 if such an update is at or below it.
-- luacheck: ignore 211/overlaps
local function overlaps(node, path, replaces)
  local at = 2
  while true do
    if node[1] then return true end
    local step, after
    for _, form in ipairs{'^%.([^%s.*[]+)()', '^%[(%d+)%]()', "^%['([^'\\]*)'%]()", '^%["([^"\\]*)"%]()'} do
      if not step then step, after = path:match(form, at) end
    end
    if not step and node[2] and at <= #path then return true end
    node[2] = node[2] or replaces
    if not step then node[1] = replaces return false end
    node[step] = node[step] or {}
    node, at = node[step], after
  end
end
