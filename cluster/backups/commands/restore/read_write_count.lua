-- luacheck: read globals primary writes
include('count_writes.lua')
return {primary, writes}
