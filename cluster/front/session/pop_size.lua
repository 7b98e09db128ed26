-- Returns 1 if ARGV[1] random members of the set KEYS[1] have more than ARGV[2] bytes in the log. To pop the
-- whole set is logged as one deletion. The sample grows from one member, so that huge members end it early.
local count, bytes_max = tonumber(ARGV[1]), tonumber(ARGV[2])
local size = redis.pcall('SCARD', KEYS[1])
if type(size) ~= 'number' or count >= size then return 0 end
local wanted, sampled, bytes = math.min(count, 100000), 0, 0
while sampled < wanted and bytes <= bytes_max do
    local more = math.min(sampled + 1, wanted - sampled, 256)
    for _, member in ipairs(redis.call('SRANDMEMBER', KEYS[1], -more)) do
        bytes = bytes + #member + 5 + #tostring(#member)
    end
    sampled = sampled + more
end
return bytes / sampled * count + count / 1024 * (#KEYS[1] + 32) > bytes_max and 1 or 0
