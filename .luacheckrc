-- All of luacheck's warnings are on. cluster/lua_files.py describes `include` and the placeholders.
-- A file names the variables that it shares with other files in a `luacheck:` comment.
stds.engine = {
  read_globals = {
    'KEYS', 'ARGV', 'include',
    redis = {fields = {
      'acl_check_cmd', 'call', 'error_reply', 'pcall', 'register_function', 'set_repl', 'sha1hex',
      'status_reply', 'REPL_ALL', 'REPL_NONE',
    }},
    bit = {fields = {'band', 'bxor', 'rshift', 'tohex'}},
    cjson = {fields = {'encode'}},
    cmsgpack = {fields = {'pack', 'unpack'}},
    struct = {fields = {'pack', 'unpack'}},
  },
}
std = 'lua51+engine'
not_globals = {'arg', 'debug', 'dofile', 'io', 'loadfile', 'module', 'os', 'package', 'print', 'require'}
ignore = {'113/__[A-Z_]+__'}
max_line_length = 110
codes = true

-- Each command rule defines one function, which the code around it calls.
files['cluster/front/rules/lua/rewrites'].ignore = {'211/rewrite'}
files['cluster/front/rules/lua/refusals'].ignore = {'211/applies'}
