-- luacheck: globals at_replica mark slots, read globals begin
local hidden = table.remove(ARGV)
begin(KEYS) at_replica, mark, slots = hidden:find(' replica ', 1, true), hidden:match(' (%d+) (%S*)$')
