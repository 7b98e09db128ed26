-- luacheck: globals loading server, read globals azimuth_calls replace
loading = {register_function = azimuth_calls(redis.register_function, replace)}
local names = 'log LOG_DEBUG LOG_VERBOSE LOG_NOTICE LOG_WARNING REDIS_VERSION REDIS_VERSION_NUM'
if __FOR_VALKEY__ then names = names .. ' SERVER_NAME VALKEY_VERSION VALKEY_VERSION_NUM' end
for name in names:gmatch('%S+') do loading[name] = redis[name] end
redis, server = loading, loading -- luacheck: ignore 121 (a local variable of replace_api.lua)
