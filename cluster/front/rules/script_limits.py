"""Generates the Lua that applies the refusals of rule_table.py to the calls of a script."""

from collections.abc import Collection
from typing import Final

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.rules import rule_table
from azimuth.cluster.front.rules.rule import EntryPoint, Refusal
from azimuth.cluster.lua_files import LuaTemplate, load_lua

CHECK_IN_SCRIPT: Final = load_lua(__file__, "lua/script/check_refusals.lua")
_REFUSAL: Final = LuaTemplate(__file__, "lua/script/refusal.lua")
_REFUSALS: Final = rule_table.by_command(Refusal, EntryPoint.SCRIPT)


def is_limited(name: str, table: CommandTable) -> bool:
    """Return whether a script's call of the command `name` may have to be refused on this engine."""
    return any(rule_table.for_engine(_REFUSALS, name, table))


def for_scripts(names: Collection[str], table: CommandTable) -> bytes:
    """Return the Lua that CHECK_IN_SCRIPT needs, or b"" if no command in `names` has a refusal."""
    rules = {rule for name in names for rule in rule_table.for_engine(_REFUSALS, name, table)}
    return b" ".join([b"local refusals = {}", *sorted(map(_registration, rules))]) if rules else b""


def _registration(rule: Refusal) -> bytes:
    commands = ", ".join(f"['{name}'] = true" for name in rule.commands)
    return _REFUSAL.fill(CONDITION=rule.lua, COMMANDS=commands, MESSAGE=rule.message)
