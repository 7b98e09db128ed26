-- Returns an error if RENAME or COPY would give too long a name to a hash with expiring fields. 22 to 25 are
-- the RDB types of such hashes.
-- luacheck: read globals is_refused lacks, ignore 211/long_destination
local function long_destination(words)
  if is_refused(words, 3) or #tostring(words[3]) <= __HASH_NAME_BYTES_MAX__ then return end
  local from = words[2]
  local refusal = lacks(words, {'type', from})
  if refusal or redis.call('type', from).ok ~= 'hash' then return refusal end
  return lacks(words, {'dump', from})
    or redis.call('dump', from):find('^[\22-\25]') and 'ERR __LONG_HASH_NAME__'
end
