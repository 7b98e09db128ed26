-- Returns whether SPUBLISH names the channel of a cluster's time marks.
local function applies(_, words)
  return tostring(words[2]):sub(1, #'__MARK_PREFIX__') == '__MARK_PREFIX__'
end
