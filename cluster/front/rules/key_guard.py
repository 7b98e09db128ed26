"""Edits Lua scripts so that their calls get the same checks as clients' commands.

Keys of other shards are rejected, since the local engine would silently miss them. Cursors are marked
(front/commands/cursors.py), writes that would differ on replicas are rewritten (determinism.py), and limits
are applied. Calls that could lose writes are refused, and `set_repl` has no effect, so every write is logged.

`redis.call` is wrapped (front/protocol/lua.py) unless the source shows that a call needs none of this. If the
source hides its calls, uses `set_repl`, or is too long to analyse, `redis` itself is replaced, along with
everything that gives access to it. That is slower, and errors lose their line number.

A script receives the shard's slots and the engine's mark as a hidden last argument. FCALL does not show
whether its function was edited, so a library reads them from INFO. Both can be outdated during a slot move,
so the keys that it copies or leaves behind have their own check (slot_moves/foreign_keys.py).
"""

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Iterator
from itertools import islice
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.front.commands import cursors
from azimuth.cluster.front.protocol import lua
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.lua import TEXT_BYTES_MAX
from azimuth.cluster.front.protocol.lua_scopes import COMPUTED, Scopes, origins
from azimuth.cluster.front.rules import determinism, rule_table
from azimuth.cluster.front.rules.rule import EntryPoint, Refusal
from azimuth.cluster.lua_files import LuaTemplate, load_lua
from azimuth.cluster.shard.publications import COPY
from azimuth.cluster.shard.routing.slots import bitmap_of
from azimuth.cluster.slot_moves.foreign_keys import LISTINGS
from azimuth.cluster.types import SLOT_COUNT

RANGES_MAX: Final = 64  # a script searches them one by one
_PARSED_BYTES_MAX: Final = 64 << 10  # the command names of longer code are not traced
_NAMES_MAX: Final = 8  # each costs a pass over the text; further ones are guarded the slower way
_NO_FIELD: Final = rb"(?<![\w:])(?<![^.]\.)"
_CALLED: Final = re.compile(rb"\s*[(\"]")
_COMMAND: Final = re.compile(rb"\s*\(\s*\"([\w.]+)\"\s*(?=[,)])")
_NAME: Final = re.compile(rb'"[\w.]+"')
_ELEMENT: Final = re.compile(rb",\s*(\w+)\s*\[[^\[\]]*\]\s*(?=[,)])")
_SINGLE_VALUES: Final = re.compile(rb"((?>,(?>[^(),{.]|\.(?!\.\.))*+)*+)\)")  # no call and no `...`
_ASSIGNED: Final = re.compile(rb"(?:\s*,\s*[\w.\[\]]+){0,8}\s*=(?!=)")
_CALLBACK: Final = rb"(?:register_function\s*\(\s*\"[\w ]*\"\s*,|\bcallback\s*=)\s*"
_API_GLOBALS: Final = b"_G|getfenv|load|loadstring"  # globals that give access to the real `redis`
_SET: Final = re.compile(rb"\s*=(?!=)")
# In `redis.call, x = …` it is unclear whether `redis.call` is assigned or is an element of a table.
_FIELD: Final = re.compile(rb"\s*\.\s*(?!set_repl\b|p?call\s*(?=,)%b)\w" % _ASSIGNED.pattern)

_GUARD: Final = LuaTemplate(__file__, "lua/script/guard.lua")
_CHECK_KEYS: Final = load_lua(__file__, "lua/script/check_keys.lua")
_CHECK_CURSOR: Final = load_lua(__file__, "lua/script/check_cursor.lua")
_CHECK_PUBLISH: Final = load_lua(__file__, "lua/script/check_publish.lua")
_CHECK_LISTING: Final = load_lua(__file__, "lua/script/check_listing.lua")
_HIDING: Final = load_lua(__file__, "lua/script/listings.lua")
_JUDGE: Final = load_lua(__file__, "lua/script/one_key.lua")
_JUDGE_ALL: Final = LuaTemplate(__file__, "lua/script/all_keys.lua")
_BEGIN_SCRIPT: Final = load_lua(__file__, "lua/script/begin_script.lua")
_BEGIN_LIBRARY: Final = load_lua(__file__, "lua/script/begin_library.lua")
_REPLACE: Final = LuaTemplate(__file__, "lua/script/replace_api.lua")
_WHILE_LOADING: Final = LuaTemplate(__file__, "lua/script/while_loading.lua")


def slots_text(slots: Iterable[SlotRange]) -> str:
    return ",".join(f"{first}-{last}" for first, last in slots)


def slots_for_scripts(slots: Collection[SlotRange]) -> str:
    """Encode a shard's slots for `is_owned` in one_key.lua: as ranges, or as a bitmap if there are many."""
    return slots_text(slots) if len(slots) <= RANGES_MAX else f"x{bitmap_of(slots):0{SLOT_COUNT // 4}x}"


def guarded(text: bytes, table: CommandTable, *, library: bool = False, keys: bool = True) -> bytes:
    """Wrap the `redis.call` calls of a Lua script or library in run-time checks, and return the new source.

    The wrappers make writes deterministic, and restart a SCAN whose cursor dates from before a failover. If
    `keys` is True, they also reject keys of other shards. A call that needs no check stays unwrapped.
    """
    head, code = lua.split(text)
    if text.startswith(b"#!") and not head:
        return text  # the engine reports the error
    # If the script uses the guard's names, edits could not be undone
    if len(text) > TEXT_BYTES_MAX or lua.GUARD_NAMES.search(code):
        return head + _replacing(code, table, library=library, keys=keys)
    bare = lua.blanked(code)
    if (api := _api_names(bare)) is None:
        return head + _replacing(code, table, library=library, keys=keys)
    declared = _key_parameters(bare) if library else {b"KEYS"} if _is_only_read(b"KEYS", bare) else set()
    edits: dict[tuple[int, int], bytes] = {}
    shaped: set[str] = set()
    rewritten: set[str] = set()
    for start, end in _callers(bare, api):
        named = _COMMAND.match(bare, end)
        spec = named and table.specs.get(named[1].lower().decode())
        if named and not spec and b"." in named[1]:
            named = None  # its module may be loaded later
        scans = spec is not None and (spec.name in cursors.CURSOR_AT or (keys and spec.name in LISTINGS))
        rewrites = bool(named and spec and (named[1] == COPY or _needs_check(spec, table, bare, named.end())))
        if (
            named
            and not (scans or rewrites)
            and not (keys and spec and not _takes_declared(spec, bare, named.end(), declared))
        ):
            continue
        one_key = spec is not None and spec.key_at == 1 and not scans
        if not one_key:
            shaped.update([spec.name] if spec else table.specs)
        if rewrites or not spec:
            rewritten.update([spec.name] if spec else table.specs)
        edits[start, end] = b"azimuth_keys(%b" + lua.HERE + (b", 1)" if one_key else b")")
    if not edits:
        return text
    if library:
        for found in re.finditer(_NO_FIELD + rb"(?:%b)\s*\.\s*register_function\b" % api, bare):
            edits[found.span()] = b"azimuth_calls(%b)"
    pieces, at = [], 0
    for (start, end), wrapper in sorted(edits.items()):
        pieces += [code[at:start], wrapper % code[start:end]]
        at = end
    return (
        head
        + lua.prelude(_wrappers(shaped, rewritten, table, library=library, keys=keys))
        + b"".join(pieces)
        + code[at:]
    )


def computes_commands(text: bytes) -> bool:
    """Return whether a Lua script or library may call a command whose name is neither in its text nor, in
    the case of a script, one of its arguments."""
    if len(text) > TEXT_BYTES_MAX or (api := _api_names(bare := lua.blanked(lua.split(text)[1]))) is None:
        return True
    if not (ends := [end for _, end in _callers(bare, api) if not _COMMAND.match(bare, end)]):
        return False
    called = Scopes(bare).first_arguments if len(bare) <= _PARSED_BYTES_MAX else {}
    names = origins(value for end in ends for value in called.get(end, [COMPUTED]))
    if _is_only_read(b"ARGV", bare):
        names.discard(b"ARGV[]")
    return not all(map(_NAME.fullmatch, names))


def _needs_check(spec: CommandSpec, table: CommandTable, bare: bytes, at: int) -> bool:
    """Return whether a `redis.call` in a script may exceed a limit, or have a different result on a replica.
    `bare` is the Lua source with comments and most strings blanked out, and `at` is the position after the
    command's name."""
    if is_limited(spec.name, table):
        return True
    arity = determinism.safe_arity(spec.name, table)
    if arity is None:
        return False
    arguments = _SINGLE_VALUES.match(bare, at)
    return arguments is None or 1 + arguments[1].count(b",") != arity


def _wrappers(
    commands: set[str], rewritten: set[str], table: CommandTable, *, library: bool, keys: bool
) -> bytes:
    """Generate the Lua helper functions that wrap and check a script's `redis.call` calls.

    The helpers are defined again on every run of the script, so only the necessary ones are generated:

    * `commands` names the commands that need a check of their key positions or SCAN cursor. Single-key
      commands without a cursor need not be listed.
    * `rewritten` names the commands that may have to be made deterministic, or checked against a limit.
    * `keys` enables the check that rejects keys of other shards.
    """
    parts, checks = [_BEGIN_LIBRARY if library else _BEGIN_SCRIPT], []
    if keys:
        shapes = "".join(
            f" {name}={shape}" for name in sorted(commands) if (shape := _shape(table.specs[name]))
        )
        parts += [_JUDGE, _JUDGE_ALL.fill(SHAPES=shapes) if commands else b""]
        checks.append(_CHECK_KEYS)
        if commands & LISTINGS:
            parts.append(_HIDING)
            checks.append(_CHECK_LISTING)
    if commands & cursors.CURSOR_AT.keys():
        parts.append(cursors.IN_LUA)
        checks.append(_CHECK_CURSOR)
    if "publish" in rewritten:
        checks.append(_CHECK_PUBLISH)
    if limits := for_scripts(rewritten, table):
        parts.append(limits)
        checks.append(CHECK_IN_SCRIPT)
    if rewrites := determinism.for_scripts(rewritten, table):
        parts.append(rewrites)
        checks.append(determinism.CHECK_IN_SCRIPT)
    return _GUARD.fill(HELPERS=b" ".join(parts), CHECKS=b" ".join(checks))


def _replacing(code: bytes, table: CommandTable, *, library: bool, keys: bool) -> bytes:
    for_valkey = b"true" if b".VALKEY_VERSION" in code or b".SERVER_NAME" in code else b"false"
    replace = _REPLACE.fill(START=_WHILE_LOADING.fill(FOR_VALKEY=for_valkey) if library else b"replace()")
    names = set(table.specs)
    return lua.prelude(_wrappers(names, names, table, library=library, keys=keys), replace) + code


def _api_names(bare: bytes) -> bytes | None:
    """Return a regular expression for the names of the `redis` table in the Lua source `bare`. Returns None
    if the source may call `set_repl`, or Redis commands in ways that static analysis cannot see.

    Examples are passing the `redis` table around as a value, or reaching it through `_G`. Assignments to
    globals are ignored, because the engine rejects them.
    """
    aliases = list(re.finditer(rb"\blocal\s+(\w+)\s*=\s*(redis|server)(?=\s*;|\s+\w)", bare))
    api, aliased = (
        b"|".join([b"redis|server", *(one[1] for one in aliases)]),
        {one.start(2) for one in aliases},
    )
    for use in _uses(api + b"|" + _API_GLOBALS, bare):
        before = bare[max(use.start() - 80, 0) : use.start()].rstrip()
        is_set = _SET.match(bare, use.end()) or (use[0] == b"_G" and before.endswith(b"metatable("))
        is_visible = use.start() in aliased or (use[0] != b"_G" and _FIELD.match(bare, use.end()))
        if not (is_set or is_visible):
            return None
    return api


def _uses(name: bytes, bare: bytes) -> Iterator[re.Match[bytes]]:
    """Find all uses of a variable in the Lua source `bare`. `name` is a regular expression for the variable's
    name. Table fields and strings with that name are skipped."""
    found = re.finditer(_NO_FIELD + rb"(?:%b)(?!\w)" % name, bare)
    return (one for one in found if not bare.startswith(b'"%b"' % one[0], one.start() - 1))


def _callers(bare: bytes, api: bytes) -> Iterator[tuple[int, int]]:
    """Yield the start and end position of each possible `redis.call` or `redis.pcall` in the Lua source
    `bare`.

    `api` is a regular expression for the names of the `redis` table. Aliases such as `local rcall =
    redis.call` are followed: if `rcall` is only ever called, each `rcall(…)` is yielded, and its definition
    is skipped.
    """
    call = rb"(?:%b)\s*\.\s*p?call" % api
    skipped = {found.end() for found in re.finditer(rb"\bfunction\s+", bare)}
    names = [call]
    definitions = defaultdict[bytes, set[int]](set)
    for found in re.finditer(rb"\blocal\s+(\w+)\s*=\s*(%b)(?=\s*;|\s+\w)" % call, bare):
        definitions[found[1]] |= {found.start(1), found.start(2)}
    for alias, places in islice(definitions.items(), _NAMES_MAX):
        if all(use.start() in places or _CALLED.match(bare, use.end()) for use in _uses(alias, bare)):
            names.append(alias)
            skipped |= places
    for use in _uses(b"|".join(names), bare):
        if use.start() not in skipped and not _SET.match(bare, use.end()):
            yield use.span()


def _is_only_read(name: bytes, bare: bytes, definitions: int = 0) -> bool:
    """Return whether the Lua source `bare` only reads the table `name` (such as KEYS), and so cannot modify
    it. `definitions` is the number of times that `name` is declared in the source; those occurrences are
    ignored."""
    reads = rb"(?:#|\b(?:unpack|i?pairs)\s*\()\s*%b\b|%b%b\s*\[[^\[\]]*\](?!%b)"
    harmless = re.findall(reads % (name, _NO_FIELD, name, _ASSIGNED.pattern), bare)
    return len(list(_uses(name, bare))) == len(harmless) + definitions


def _key_parameters(bare: bytes) -> set[bytes]:
    """Return the names under which a Lua library's registered functions receive the keys of FCALL.

    Each name is a function's first parameter, usually `keys`. A name is left out if it might hold other
    values: if the library modifies the parameter, or may call the function directly.
    """
    names = Counter(re.findall(_CALLBACK + rb"function\s*\(\s*(\w+)", bare))
    registered, words = Counter(re.findall(_CALLBACK + rb"(\w+)", bare)), Counter(re.findall(rb'"?\w+', bare))
    for function, name in re.findall(rb"\bfunction\s+(\w+)\s*\(\s*(\w+)", bare):
        if words[function] == registered[function] + 1:
            names[name] += 1
    return {name for name, count in names.most_common(_NAMES_MAX) if _is_only_read(name, bare, count)}


def _takes_declared(spec: CommandSpec, bare: bytes, at: int, declared: set[bytes]) -> bool:
    """Return whether a `redis.call` in a Lua script takes all its keys from the KEYS table.

    The node has already checked those keys, so such a call needs no run-time check for keys of other shards.
    `declared` holds the script's names for the KEYS table. `at` is the position after the command's name in
    the Lua source `bare`.
    """
    count = 0
    while (element := _ELEMENT.match(bare, at)) and element[1] in declared:
        count, at = count + 1, element.end()
    return bare[at] == ord(")") or not _shape(spec) or (spec.first_key > 0 and 0 < spec.last_key <= count)


def _shape(spec: CommandSpec) -> str:
    """Encode a command's key positions as a compact string, for the Lua code that checks a script's keys.

    Each group of keys becomes `<kind><first>,<last>,<step>`. The kinds are:

    * `r`: a range of arguments.
    * `n`: the argument at `first` is the number of keys.
    * `s`: the keys follow STREAMS.

    The STORE key of GEORADIUS is omitted, because shard/cross_shard_writes.py checks it.
    """
    if spec.subcommands:  # all subcommands that take a key have it at the same position
        return max(map(_shape, spec.subcommands.values()))
    if spec.first_key:
        return f"r{spec.first_key},{spec.last_key},{spec.key_step}"
    shape = ""
    for keys in spec.key_specs:
        if keys.keyword in (None, b"STREAMS"):
            kind = "s" if keys.keyword else "n" if keys.counted else "r"
            shape += f"{kind}{keys.begin},{keys.begin + keys.last_key},{keys.step}"
    return shape


# -- the refusals of rule_table.py for the calls of a script -------------------------------------------------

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
