"""Commands of modules that the engine must not get as they were typed, and the Lua that replaces them.

| command | problem | what the Lua does |
|---|---|---|
| JSON.MGET, CMS.MERGE | the engine checks the rights to the first key only | checks each key |
| JSON.ARRINSERT and the like, with several matches | a failure halfway is not logged | logs the document |
| JSON.ARRPOP … FORMAT | a replica rejects the option, because the stream is RESP2 | refuses it |
| CF.LOADCHUNK | only the header is logged | logs the filter |
| BF.RESERVE, BF.INSERT, BF.LOADCHUNK | with expansion 1, a filter may not load again | uses 2 |
| JSON commands with certain paths | the module crashes | refuses them (json_guards.py) |
| commands that create a filter or sketch | any size is allocated | checks the size (filter_guards.py) |

That table is about Redis Stack's modules. valkey-json has other rules (valkey_json_guards.py).

determinism.py runs the Lua, for clients' commands and for calls in scripts, and describes its conventions.
This module also generates the Lua that refuses commands in scripts.
"""

import json
import re
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final, NamedTuple

from azimuth.cluster.front.commands import filter_guards, json_guards, valkey_json_guards
from azimuth.cluster.front.engine.reply_rewriting import Rewrite, change_elements
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import encode_array, encode_command, encode_integer, encode_null
from azimuth.cluster.lua_files import LuaTemplate, load_lua

_MATCHES_SEVERAL: Final = re.compile(rb"[*,:?]|\.\.")  # as in json_partial_updates.lua and translation.c
_NUMERIC: Final = ("json.numincrby", "json.nummultby", "json.numpowby")
PARTIAL_UPDATES: Final = ("json.arrinsert", "json.arrpop", "json.arrtrim", *_NUMERIC)
JSON_SETS: Final = ("json.set", "json.merge", "json.mset")
IN_PLACE_UPDATES: Final = tuple(
    f"json.{name}" for name in ("arrappend", "clear", "del", "forget", "strappend", "toggle")
)
JSON_READS: Final = tuple(
    f"json.{name}"
    for name in ("arrindex", "arrlen", "debug", "get", "objkeys", "objlen", "resp", "strlen", "type")
)
FILTER_INSERTS: Final = ("bf.insert", "cf.insert", "cf.insertnx")
_BOOLEANS: Final = {b":-1\r\n": b"#f\r\n", b":0\r\n": b"#f\r\n", b":1\r\n": b"#t\r\n"}
_INVALID: Final = b"\xff["  # neither a JSON path, nor a number, nor an option

_EACH_KEY: Final = load_lua(__file__, "lua/rewrites/json_mget.lua", PATH_PARTS_MAX=json_guards.PATH_PARTS_MAX)
_MERGE_SOURCES: Final = load_lua(__file__, "lua/rewrites/merge_sketches.lua")
_PARTIAL_UPDATE: Final = load_lua(
    __file__, "lua/rewrites/json_partial_updates.lua", PATH_PARTS_MAX=json_guards.PATH_PARTS_MAX
)
_CUCKOO_CHUNK: Final = load_lua(__file__, "lua/rewrites/cuckoo_chunk.lua", **filter_guards.SIZE_LIMITS)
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


def _may_fail_halfway(args: Sequence[bytes]) -> bool:
    """Return whether a JSON update may change one match and then fail at another, may have an unsafe
    path, or has the option FORMAT."""
    name, path = args[0].lower(), b"".join(args[2:3])
    if json_guards.may_have_unsafe_path(args):
        return True
    if name == b"json.numincrby":
        try:
            if abs(float(b"".join(args[3:4]))) < 1e290:
                return False
        except ValueError:
            return False
    return bool(_MATCHES_SEVERAL.search(path)) or (name == b"json.arrpop" and path.lower() == b"format")


def _may_match_several(args: Sequence[bytes]) -> bool:
    return len(args) > 2 and bool(_MATCHES_SEVERAL.search(args[2]))


class ModuleRule(NamedTuple):
    """The Lua that replaces a module's command, and the condition under which a client's command needs it."""

    lua: bytes
    applies: Callable[[Sequence[bytes]], bool] = lambda args: True
    marker: str = ""  # a command that only the affected module has; "": COMMAND's keys needed a correction


RULES: Final = {
    "json.mget": ModuleRule(_EACH_KEY),
    "cms.merge": ModuleRule(_MERGE_SOURCES),
    **dict.fromkeys(
        PARTIAL_UPDATES,
        ModuleRule(_PARTIAL_UPDATE, _may_fail_halfway, "json.numpowby"),
    ),
    "cf.loadchunk": ModuleRule(_CUCKOO_CHUNK, marker="cf.debug"),
    **dict.fromkeys(
        JSON_SETS, ModuleRule(json_guards.SET_VALUES, json_guards.may_set_nested_values, "json.numpowby")
    ),
    **dict.fromkeys(
        IN_PLACE_UPDATES,
        ModuleRule(json_guards.IN_PLACE_UPDATES, json_guards.may_have_unsafe_path, "json.numpowby"),
    ),
    **dict.fromkeys(
        JSON_READS, ModuleRule(json_guards.READS, json_guards.may_read_oversized_path, "json.numpowby")
    ),
    **dict.fromkeys(("bf.reserve", "cf.reserve"), ModuleRule(filter_guards.NEW_FILTER, marker="bf.debug")),
    **dict.fromkeys(
        FILTER_INSERTS, ModuleRule(filter_guards.NEW_FILTER, filter_guards.has_unusual_options, "bf.debug")
    ),
    **dict.fromkeys(
        ("cms.initbydim", "cms.initbyprob"), ModuleRule(filter_guards.NEW_SKETCH, marker="bf.debug")
    ),
    "bf.loadchunk": ModuleRule(filter_guards.BLOOM_HEADER, marker="bf.debug"),
}
# For a JSON module without the marker of RedisJSON. `RULES` has all of these names.
VALKEY_JSON_RULES: Final = {
    **dict.fromkeys(
        valkey_json_guards.FAILING_HALFWAY, ModuleRule(valkey_json_guards.UPDATES, _may_match_several)
    ),
    **dict.fromkeys(
        valkey_json_guards.RESIZING,
        ModuleRule(valkey_json_guards.UPDATES, valkey_json_guards.may_have_nested_matches),
    ),
    "json.mset": ModuleRule(valkey_json_guards.SET_SEVERAL, valkey_json_guards.repeats_key),
}


def rule_for(name: str, table: CommandTable) -> ModuleRule | None:
    """Return the rule for the command `name` of the engine's module, or None if that module needs none."""
    if name not in RULES or name not in table.specs:
        return None
    rule = RULES[name]
    is_affected = rule.marker in table.specs if rule.marker else table.specs[name].is_corrected
    return rule if is_affected else VALKEY_JSON_RULES.get(name)


def is_replaced(args: Sequence[bytes], spec: CommandSpec, table: CommandTable) -> bool:
    """Return whether a client's command must be replaced with Lua."""
    rule = rule_for(spec.name, table)
    return rule is not None and rule.applies(args)


def for_protocol(
    args: Sequence[bytes], protocol: int, table: CommandTable
) -> tuple[Sequence[bytes], Rewrite | None]:
    """Prepare a replaced command for a client's protocol. Returns the arguments for the Lua, and a function
    that converts its reply, which is that of RESP2, or None."""
    name = args[0].lower().decode()
    if protocol == 3 and name in ("bf.insert", "cf.insert"):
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
    if args[0].lower() == b"json.debug":
        return [encode_command(args[:3])]
    return [encode_command([*args[:2], _INVALID, *(word[:16] for word in args[3:8])])]


def is_checked_in_scripts(spec: CommandSpec | None) -> bool:
    """Return whether a script's call of a command must be refused, or may have to be."""
    if spec is None or not (spec.family or spec.is_unknown):
        return False
    return spec.is_unknown or spec.is_about_index or spec.disposition is Disposition.REFUSED


def may_restore_bloom_filter(name: str, table: CommandTable) -> bool:
    """Return whether the command `name` restores a payload, in an engine with RedisBloom."""
    return name in ("restore", "restore-asking") and "bf.debug" in table.specs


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
    restores = {filter_guards.RESTORED_BLOOM for name in names if may_restore_bloom_filter(name, table)}
    return restores | {
        _REFUSE.fill(COMMANDS=" ".join(refused), IS_ALLOWED=condition, REASON=text)
        for (condition, text), refused in by_error.items()
    }
