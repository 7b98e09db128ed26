-- luacheck: globals mark slots, read globals begin
begin(KEYS) mark, slots = table.remove(ARGV):match(' (%d+) (%S*)$')
