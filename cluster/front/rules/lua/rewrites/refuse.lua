-- The engine's user decides whether an unknown command is allowed, so a script needs no new edit if that
-- changes.
-- luacheck: globals rewrites
for name in ('__COMMANDS__'):gmatch('%S+') do
  rewrites[name] = function(run, words)
    if __IS_ALLOWED__ then return run(unpack(words)) end
    return nil, "ERR '" .. name .. [['__REASON__]]
  end
end
