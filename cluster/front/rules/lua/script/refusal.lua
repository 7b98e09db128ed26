-- Registers one `Refusal` of rule_table.py, whose Lua defines `applies`.
-- luacheck: globals refusals, read globals applies
do
  __CONDITION__()
  refusals[#refusals + 1] = {commands = {__COMMANDS__}, applies = applies, error = [==[ERR __MESSAGE__]==]}
end
