"""Adapts the replacements of rule_table.py to module commands: replies in RESP3, and checks in a transaction.

Also generates the Lua that refuses a script's calls of unsupported module commands.
"""

import json
import re
from collections.abc import Collection, Sequence
from functools import partial
from typing import Final

from azimuth.cluster.front.lanes.reply_rewriting import Rewrite, change_elements
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import encode_array, encode_command, encode_integer, encode_null
from azimuth.cluster.front.rules import rule_table
from azimuth.cluster.front.rules.rule import EntryPoint, Replacement
from azimuth.cluster.lua_files import LuaTemplate

_REPLACEMENTS: Final = {
    name: rules
    for name, rules in rule_table.by_command(Replacement, EntryPoint.PYTHON).items()
    if "." in name
}
REPLACED: Final = tuple(_REPLACEMENTS)
_NUMERIC: Final = ("json.numincrby", "json.nummultby", "json.numpowby")
_BOOLEANS: Final = {b":-1\r\n": b"#f\r\n", b":0\r\n": b"#f\r\n", b":1\r\n": b"#t\r\n"}
_INVALID: Final = b"\xff["  # neither a JSON path, nor a number, nor an option

_REFUSE: Final = LuaTemplate(__file__, "lua/rewrites/refuse.lua")
_IS_ALLOWED: Final = b"redis.acl_check_cmd(unpack(words))"
_UNKNOWN_IN_SCRIPT: Final = (
    " is refused: unknown to this version of azimuth; allow it with `azimuth commands allow`, and grant it "
    "to the user"
)
_SEARCH_IN_SCRIPT: Final = (
    " is refused in scripts: the node runs search commands on all shards and checks the rights to documents; "
    "send it as a command"
)


def is_replaced(args: Sequence[bytes], spec: CommandSpec, table: CommandTable) -> bool:
    """Return whether a client's call of a module's command must be replaced with Lua."""
    return any(rule.is_needed(args) for rule in rule_table.for_engine(_REPLACEMENTS, spec.name, table))


def for_protocol(
    args: Sequence[bytes], protocol: int, table: CommandTable
) -> tuple[Sequence[bytes], Rewrite | None]:
    """Prepare a replaced command for a client's protocol. Returns the arguments for the Lua, and a function
    that converts its reply, which is that of RESP2, or None."""
    name = args[0].lower().decode()
    if protocol == 3 and name in ("bf.insert", "cf.insert") and "bf.debug" in table.specs:  # RedisBloom
        return args, partial(change_elements, change=lambda place, one: _BOOLEANS.get(one, one))
    # In RESP3, RedisJSON returns all matches of a legacy path too. valkey-json replies as in RESP2.
    if protocol == 3 and name in _NUMERIC and "json.numpowby" in table.specs:
        root = b"" if args[2][:1] == b"$" else b"$" if args[2][:1] == b"." else b"$."
        return [*args[:2], root + args[2], *args[3:]], _as_numbers
    return args, None


def _as_numbers(reply: bytes) -> bytes:
    """Convert a bulk string with a JSON array of numbers to a RESP3 array. Errors stay unchanged."""

    def encode(number: float | None) -> bytes:
        if isinstance(number, float):
            return b",%b\r\n" % repr(number).removesuffix(".0").encode()
        return encode_null(3) if number is None else encode_integer(number)

    if reply[:1] != b"$":
        return reply
    return encode_array([encode(number) for number in json.loads(reply.partition(b"\r\n")[2])])


def probes(args: Sequence[bytes]) -> list[bytes]:
    """Encode commands that change nothing, but that the engine checks like the replaced command `args` when
    a transaction queues them."""
    if args[0].lower() == b"json.mget":
        return [encode_command([args[0], key, b"$.azimuth"]) for key in dict.fromkeys(args[1:-1])]
    if args[0].lower() == b"json.mset":
        return [encode_command([args[0], key, _INVALID, b""]) for key in dict.fromkeys(args[1::3])]
    if args[0].lower() == b"json.set":  # valkey-json takes the invalid path for the name of a new member
        return [encode_command([*args[:2], _INVALID, b""])]
    if args[0].lower() == b"bf.madd":  # it would add any word as an item
        return []
    if args[0].lower() == b"json.debug":
        return [encode_command(args[:3])]
    return [encode_command([*args[:2], _INVALID, *(word[:16] for word in args[3:8])])]


def is_checked_in_scripts(spec: CommandSpec | None) -> bool:
    """Return whether a script's call of a command must be refused, or may have to be."""
    if spec is None or not (spec.family or spec.is_unknown):
        return False
    return spec.is_unknown or spec.is_about_index or spec.disposition is Disposition.REFUSED


def refusals_in_scripts(names: Collection[str], table: CommandTable) -> set[bytes]:
    """Return the pieces of Lua that refuse calls of those commands in `names` that scripts may not call."""
    by_error: dict[tuple[bytes, str], list[str]] = {}
    for spec in (table.specs[name] for name in sorted(names) if is_checked_in_scripts(table.specs.get(name))):
        if spec.is_unknown:
            error = _IS_ALLOWED, _UNKNOWN_IN_SCRIPT
        elif spec.family == "search":
            error = b"false", _SEARCH_IN_SCRIPT
        else:
            error = b"false", spec.refusal.removeprefix(f"'{spec.name}'")
        if re.fullmatch(r"[\w.:-]+", spec.name):  # the engine's user lacks any other name
            by_error.setdefault(error, []).append(spec.name)
    return {
        _REFUSE.fill(COMMANDS=" ".join(refused), IS_ALLOWED=condition, REASON=text)
        for (condition, text), refused in by_error.items()
    }
