local function rewrite(run, words)
  if #words == 2 and tostring(words[2]):lower() == 'async' then return run(words[1], 'SYNC') end
  return run(unpack(words))
end
