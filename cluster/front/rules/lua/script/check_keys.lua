-- luacheck: read globals call here judge judge_all key one_key
local refusal
if one_key then refusal = judge(key) else refusal = judge_all({...}) end
if refusal then return call == redis.pcall and {err = refusal} or here(error, {err = refusal}) end
