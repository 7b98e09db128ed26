"""Write commands that a replica would execute differently from its primary, and the Lua that replaces them.

The engine replicates these commands as they were typed, although their result depends on the process:

| command | depends on | logged instead |
|---|---|---|
| HDEL, HEXPIRE … with several fields | fields that are expired but not yet removed | the live fields only |
| HSETEX … KEEPTTL | the same | the key's expiry time again, if all fields are expired |
| COPY of a hash | the same | the copy's fields, if there is such a field |
| SORT … STORE with `->`, or with BY and ALPHA | the same, and the hash seed for ties | the resulting list |
| ZREMRANGEBYLEX, ZRANGESTORE … BYLEX | the encoding, if scores differ | the members that the primary found |
| ZRANGESTORE with a negative offset | the encoding | the same |

The same Lua serves a client's command, which is sent as an EVAL, and a call in a script (key_guard.py). It
runs with the client's rights. If it needs a right that the user lacks, or would log more than
`LOGGED_BYTES_MAX`, it refuses the command before it changes anything.

The rules for the commands of modules are in module_rewrites.py.

Left out: delivery counts and idle consumers of streams (decision 21).
"""

from collections.abc import Callable, Collection, Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from azimuth.cluster.front.commands import module_rewrites
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.lua_files import load_lua

LOGGED_BYTES_MAX: Final = 64 << 20
OPTIONS_END: Final = 64  # options are searched for in this many words
_ABSENT_FIELD: Final = b"\0azimuth.absent\0"

_FIELDS: Final = load_lua(__file__, "lua/rewrites/hash_fields.lua")
_HELPERS: Final = load_lua(
    __file__, "lua/rewrites/helpers.lua", BYTES_MAX=LOGGED_BYTES_MAX, MB_MAX=LOGGED_BYTES_MAX >> 20
)
_COPY: Final = load_lua(__file__, "lua/rewrites/copy.lua")
_KEEP_TTL: Final = load_lua(__file__, "lua/rewrites/keep_ttl.lua")
_SORT: Final = load_lua(__file__, "lua/rewrites/sort.lua")
_RANGE: Final = load_lua(__file__, "lua/rewrites/lex_range.lua")
_RUN_ALONE: Final = load_lua(__file__, "lua/rewrites/run_alone.lua")
CHECK_IN_SCRIPT: Final = load_lua(__file__, "lua/script/check_rewrites.lua")


def _first_field(args: Sequence[bytes]) -> int:
    """Return the position of a hash command's first field, or len(args) if the keyword FIELDS is missing."""
    name = args[0].lower()
    if b"expire" not in name:
        return 2 if name == b"hdel" else 4
    return next((at + 2 for at in range(3, len(args)) if args[at].lower() == b"fields"), len(args))


def _has_several_fields(args: Sequence[bytes]) -> bool:
    return len(args) - _first_field(args) > 1


def keeps_ttl(args: Sequence[bytes]) -> bool:
    """Return whether an HSETEX command appears to have the option KEEPTTL. False positives are possible."""
    return any(word.lower() == b"keepttl" for word in args[2:OPTIONS_END])


def _stores_by_pattern(args: Sequence[bytes]) -> bool:
    """Return whether a SORT … STORE may store different results on the primary and on a replica.

    That can happen if it reads hash fields (`->`) or combines BY with ALPHA. False positives are harmless:
    such a SORT is replaced with a Lua script, which parses the options exactly.
    """
    words = {word.lower() for word in args[2:]}
    reads_fields = not words.isdisjoint((b"by", b"get")) and any(b"->" in word for word in words)
    return b"store" in words and ({b"by", b"alpha"} <= words or reads_fields)


def _stores_by_encoding(args: Sequence[bytes]) -> bool:
    """Return whether a ZRANGESTORE has BYLEX or a negative LIMIT offset. The result then depends on the
    sorted set's internal encoding, which may differ on a replica."""
    options = [word.lower() for word in args[5:]]
    offsets = [word for option, word in pairwise(options) if option == b"limit"]
    return b"bylex" in options or any(offset.startswith(b"-") for offset in offsets)


class _Rule(NamedTuple):
    """A rule for replacing a nondeterministic write command with deterministic Lua code. It holds the code,
    and the conditions under which the replacement is needed."""

    lua: bytes
    applies: Callable[[Sequence[bytes]], bool]
    safe_arity: int = 0  # with exactly this many words the command is deterministic; 0: no such number
    needs_field_expiry: bool = False  # engines whose hash fields cannot expire need no rewrite


_RULES: Final = {
    "hdel": _Rule(_FIELDS, _has_several_fields, 3, True),
    **dict.fromkeys(("hgetdel", "hpersist"), _Rule(_FIELDS, _has_several_fields, 5, True)),
    **dict.fromkeys(
        ("hexpire", "hexpireat", "hpexpire", "hpexpireat"), _Rule(_FIELDS, _has_several_fields, 6, True)
    ),
    "hsetex": _Rule(_KEEP_TTL, keeps_ttl, needs_field_expiry=True),
    "copy": _Rule(_COPY, lambda args: True, needs_field_expiry=True),
    "sort": _Rule(_SORT, _stores_by_pattern),
    "zrangestore": _Rule(_RANGE, _stores_by_encoding, 5),
    "zremrangebylex": _Rule(_RANGE, lambda args: True),
}


def _rule(name: str, table: CommandTable) -> _Rule | None:
    if (of_module := module_rewrites.rule_for(name, table)) is not None:
        return _Rule(of_module.lua, of_module.applies)
    rule = _RULES.get(name)
    return None if rule is None or (rule.needs_field_expiry and "hexpire" not in table.specs) else rule


def _definitions(pieces: Collection[bytes]) -> bytes:
    helpers = [_HELPERS] if any(piece != _FIELDS for piece in pieces) else []
    return b" ".join([b"local rewrites = {}", *helpers, *sorted(pieces)])


_SCRIPTS: Final = {
    rule.lua: _definitions([rule.lua]) + b" " + _RUN_ALONE
    for rules in (_RULES, module_rewrites.RULES, module_rewrites.VALKEY_JSON_RULES)
    for rule in rules.values()
}
# Every user may run exactly these scripts. That grants nothing: the engine checks each command they call.
# front/engine/acl_rules.py adds the scripts for the modules that the engine has.
ACL_RULES: Final = tuple(dict.fromkeys(f"+eval|{_SCRIPTS[rule.lua].decode()}" for rule in _RULES.values()))


def safe_arity(name: str, table: CommandTable) -> int | None:
    """Return the argument count that makes a call of the command `name` deterministic.

    For example, HDEL with a single field is deterministic, so its count is 3, including the command name.
    There are two special results:

    * None: every call of the command is deterministic.
    * 0: a call may be nondeterministic with any number of arguments.
    """
    if module_rewrites.is_checked_in_scripts(table.specs.get(name)):
        return 0
    if module_rewrites.may_restore_bloom_filter(name, table):
        return 0
    rule = _rule(name, table)
    return None if rule is None else rule.safe_arity


def replacement_script(name: str, table: CommandTable) -> bytes | None:
    """Return the script that replaces nondeterministic calls of the command `name`, or None if all its calls
    are deterministic."""
    rule = _rule(name, table)
    return None if rule is None else _SCRIPTS[rule.lua]


def as_script(args: Sequence[bytes], spec: CommandSpec, table: CommandTable) -> bytes | None:
    """Convert a nondeterministic write command into an encoded EVAL that has the same result on all replicas.
    Returns None if the command is already deterministic."""
    rule = _rule(spec.name, table)
    if rule is None or not rule.applies(args):
        return None
    return encode_command([b"EVAL", _SCRIPTS[rule.lua], b"0", *args])


def as_typed(args: list[bytes]) -> list[bytes]:
    """Recover the client's original command from the arguments of a SLOWLOG entry. The entry differs from the
    original if the node replaced a nondeterministic command with an EVAL."""
    is_ours = len(args) > 3 and args[0] == b"EVAL" and args[1].startswith(b"local rewrites = {} ")
    return args[3:] if is_ours else args


def probe(args: Sequence[bytes], spec: CommandSpec, table: CommandTable) -> bytes | None:
    """Encode a no-op variant of a nondeterministic command, to trigger the engine's ACL and memory checks.

    Inside MULTI, the engine checks each command when it is queued. But the node replaces a nondeterministic
    command with an EVAL, which hides the command from those checks. So the no-op variant is queued too, and
    aborts the transaction if a check fails. Returns None if the command is deterministic.
    """
    rule = _rule(spec.name, table)
    if rule is None or not rule.applies(args):
        return None
    if spec.name == "hdel":
        return encode_command([*args[:2], _ABSENT_FIELD])
    if rule.lua == _FIELDS:
        return encode_command([*args[: _first_field(args) - 1], b"1", _ABSENT_FIELD])
    if spec.name == "hsetex":
        return encode_command([*args[:2], b"NX", b"FXX", b"FIELDS", b"1", _ABSENT_FIELD, b""])
    if spec.name == "zremrangebylex":
        return encode_command([*args[:2], b"+", b"-"])
    return encode_command([*args, b"azimuth.probe", b"azimuth.probe", b"azimuth.probe"])  # a syntax error


def for_scripts(names: Collection[str], table: CommandTable) -> bytes:
    """Return Lua code that makes the commands in `names` deterministic when a script calls them. Returns b""
    if they are all deterministic already."""
    pieces = {rule.lua for name in names if (rule := _rule(name, table)) is not None}
    pieces |= module_rewrites.refusals_in_scripts(names, table)
    return _definitions(pieces) if pieces else b""
