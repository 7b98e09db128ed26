-- A primary deletes each expired key that SCAN finds.
redis.call('SELECT', ARGV[1])
local page, sizes = redis.call('SCAN', ARGV[2], 'COUNT', ARGV[3]), {}
for at, key in ipairs(page[2]) do sizes[at] = redis.call('MEMORY', 'USAGE', key) or 0 end
return {page[1], page[2], sizes}
