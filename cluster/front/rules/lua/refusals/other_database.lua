-- Returns whether MOVE or COPY names a database for its destination.
-- luacheck: read globals last_options
include('../options.lua')
local function applies(name, words)
  return name == 'move' or last_options(words, 4, {db = 1}).db
end
