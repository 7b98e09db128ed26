-- luacheck: read globals too_big
include('filter_size.lua')
local function rewrite(run, words)
  local width, depth = tonumber(words[3]) or 0, tonumber(words[4]) or 0
  if words[1]:lower() == 'cms.initbyprob' and width > 0 and depth > 0 then
    width, depth = math.ceil(2 / width), math.ceil(math.log(depth) / math.log(0.5))
  end
  local refusal = width > 0 and too_big(words, 4 * width * depth, 1)
  if refusal then return nil, refusal end
  return run(unpack(words))
end
