"""Lua code that applies the limit on the names of expiring hash fields to the calls of a script.

The engine logs up to 1,024 expired fields as one HDEL, which must fit into a log entry. That happens long
after the script has run, and again on every new primary. So the call that sets the expiry is refused instead.
Clients' own commands are checked in front/session/effect_limits.py.
"""

from collections.abc import Collection
from typing import Final

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.lua_files import load_lua
from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX

_SET_EXPIRY: Final = ("hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex")
_COMMANDS: Final = frozenset({*_SET_EXPIRY, "restore", "restore-asking"})

_FUNCTIONS: Final = load_lua(
    __file__,
    "lua/script/field_names.lua",
    FIELD_BYTES_MAX=EXPIRING_FIELD_BYTES_MAX,
    COMMANDS=", ".join(f"{name} = true" for name in _SET_EXPIRY),
)
CHECK_IN_SCRIPT: Final = load_lua(
    __file__, "lua/script/check_field_names.lua", FIELD_BYTES_MAX=EXPIRING_FIELD_BYTES_MAX
)


def is_limited(name: str, table: CommandTable) -> bool:
    """Return whether the command `name` can give a hash field an expiry time on this engine."""
    return name in _COMMANDS and "hexpire" in table.specs


def for_scripts(names: Collection[str], table: CommandTable) -> bytes:
    """Return the Lua functions that CHECK_IN_SCRIPT needs, or b"" if no command in `names` has a limit."""
    return _FUNCTIONS if any(is_limited(name, table) for name in names) else b""
