"""Lua code that applies the limit on the names of expiring hash fields to the calls of a script.

The engine logs up to 1,024 expired fields as one HDEL, which must fit into a log entry. That happens long
after the script has run, and again on every new primary. So the call that sets the expiry is refused instead.
Clients' own commands are checked in front/session/effect_limits.py.
"""

from collections.abc import Collection
from typing import Final

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX

_SET_EXPIRY: Final = ("hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex")
_COMMANDS: Final = frozenset({*_SET_EXPIRY, "restore", "restore-asking"})

# Both functions return whether a name is too long. 22 is the RDB type of a hash with expiring fields: a
# count, then each field's name, value and 8 bytes of expiry. The engine reports a payload that is cut short.
_FUNCTIONS: Final = b"""
local function long_field(name, words)
  local expires, at = name:find('expire'), 3
  while at <= #words and tostring(words[at]):lower() ~= 'fields' do
    expires = expires or tostring(words[at]):lower():find('^[ep]x')
    at = at + 1
  end
  for field = at + 2, expires and #words or 0, name == 'hsetex' and 2 or 1 do
    if #tostring(words[field]) > $LIMIT then return true end
  end
end
local function long_restored_field(payload)
  if type(payload) ~= 'string' or payload:byte(1) ~= 22 then return end
  local at = 2
  local function length()
    local first = payload:byte(at) or 0
    local size, value = first == 128 and 4 or first == 129 and 8 or first < 128 and first >= 64 and 1 or 0, 0
    if size < 4 then value = first % 64 end
    for each = at + 1, at + size do value = value * 256 + (payload:byte(each) or 0) end
    at = at + 1 + size
    return value, first >= 192
  end
  local function skip_string()
    local size, is_encoded = length()
    local stored = size
    if is_encoded and size == 3 then stored = length() size = length()
    elseif is_encoded then stored = 2 ^ size end
    at = math.min(at + stored, #payload)
    return size
  end
  for _ = 1, math.min(length(), #payload) do
    local size = skip_string()
    skip_string()
    if size > $LIMIT and payload:sub(at, at + 7) ~= ('\\255'):rep(8) then return true end
    at = at + 8
  end
end
local sets_expiry = {$COMMANDS}
""".replace(b"$LIMIT", b"%d" % EXPIRING_FIELD_BYTES_MAX).replace(
    b"$COMMANDS", ", ".join(f"{name} = true" for name in _SET_EXPIRY).encode()
)
# For the wrapper of key_guard.py.
CHECK_IN_SCRIPT: Final = (
    b"""
local lower = type(name) == 'string' and name:lower()
if (lower == 'restore' or lower == 'restore-asking') and long_restored_field((select(4, ...)))
  or sets_expiry[lower] and long_field(lower, {...}) then
  local refusal = {err = 'ERR the name of a hash field that expires exceeds %d bytes; the command was not
    executed'}
  return call == redis.pcall and refusal or here(error, refusal)
end
"""
    % EXPIRING_FIELD_BYTES_MAX
)


def is_limited(name: str, table: CommandTable) -> bool:
    """Return whether the command `name` can give a hash field an expiry time on this engine."""
    return name in _COMMANDS and "hexpire" in table.specs


def for_scripts(names: Collection[str], table: CommandTable) -> bytes:
    """Return the Lua functions that CHECK_IN_SCRIPT needs, or b"" if no command in `names` has a limit."""
    return _FUNCTIONS if any(is_limited(name, table) for name in names) else b""
