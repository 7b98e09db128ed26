-- Returns whether SELECT, MOVE, SWAPDB or COPY uses a database other than 0.
-- luacheck: read globals each_option
include('../options.lua')
local function applies(name, words)
  if name ~= 'copy' then return name ~= 'select' or tonumber(words[2]) ~= 0 end
  for option, _, last in each_option(words, 4, {db = 1}) do
    if option == 'db' and tonumber(words[last]) ~= 0 then return true end
  end
end
