"""Runs the Lua of each `Replacement` in rule_table.py instead of its command.

The same Lua serves a client's command, which is sent as an EVAL, and a call in a script (key_guard.py). It
runs with the client's rights. If it needs a right that the user lacks, or would log more than
`LOGGED_BYTES_MAX`, it refuses the command before it changes anything.
"""

from collections.abc import Collection, Sequence
from typing import Final

from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import module_rewrites, rule_table
from azimuth.cluster.front.rules.rule import EntryPoint, Replacement
from azimuth.cluster.lua_files import load_lua

LOGGED_BYTES_MAX: Final = 64 << 20

_HELPERS: Final = load_lua(
    __file__, "lua/rewrites/helpers.lua", BYTES_MAX=LOGGED_BYTES_MAX, MB_MAX=LOGGED_BYTES_MAX >> 20
)
_RUN_ALONE: Final = load_lua(__file__, "lua/rewrites/run_alone.lua")
CHECK_IN_SCRIPT: Final = load_lua(__file__, "lua/script/check_rewrites.lua")


_FOR_CLIENTS: Final = rule_table.by_command(Replacement, EntryPoint.PYTHON)
_FOR_SCRIPTS: Final = rule_table.by_command(Replacement, EntryPoint.SCRIPT)
_RULES: Final = [rule for rule in rule_table.RULES if isinstance(rule, Replacement)]


def _rule(name: str, table: CommandTable) -> Replacement | None:
    return next(rule_table.for_engine(_FOR_CLIENTS, name, table), None) if name in _FOR_CLIENTS else None


def _registration(lua: bytes) -> bytes:
    """Return Lua that defines the function `rewrite` of `lua`, and assigns it to the commands that use it."""
    names = [name.encode() for rule in _RULES if rule.lua == lua for name in rule.commands]
    return b"do %b %b end" % (lua, b" ".join(b"rewrites['%b'] = rewrite" % name for name in names))


def _definitions(rules: Collection[Replacement], refusals: Collection[bytes] = ()) -> bytes:
    helpers = [_HELPERS] if any(rule.uses_helpers for rule in rules) else []
    pieces = {_registration(rule.lua) for rule in rules}
    return b" ".join([b"local rewrites = {}", *helpers, *sorted(pieces), *sorted(refusals)])


_SCRIPTS: Final = {rule: _definitions([rule]) + b" " + _RUN_ALONE for rule in _RULES}
# Every user may run exactly these scripts. That grants nothing: the engine checks each command they call.
# access/acl_rules.py adds the scripts for the modules that the engine has.
ACL_RULES: Final = tuple(
    dict.fromkeys(f"+eval|{_SCRIPTS[rule].decode()}" for rule in _RULES if "." not in rule.commands[0])
)


def safe_arity(name: str, table: CommandTable) -> int | None:
    """Return the argument count that makes a call of the command `name` deterministic.

    For example, HDEL with a single field is deterministic, so its count is 3, including the command name.
    There are two special results:

    * None: every call of the command is deterministic.
    * 0: a call may be nondeterministic with any number of arguments.
    """
    if module_rewrites.is_checked_in_scripts(table.specs.get(name)):
        return 0
    rule = next(rule_table.for_engine(_FOR_SCRIPTS, name, table), None)
    return None if rule is None else rule.safe_arity


def replacement_script(name: str, table: CommandTable) -> bytes | None:
    """Return the script that replaces nondeterministic calls of the command `name`, or None if all its calls
    are deterministic."""
    rule = _rule(name, table)
    return None if rule is None else _SCRIPTS[rule]


def as_script(args: Sequence[bytes], spec: CommandSpec, table: CommandTable) -> bytes | None:
    """Convert a nondeterministic write command into an encoded EVAL that has the same result on all replicas.
    Returns None if the command is already deterministic."""
    rule = _rule(spec.name, table)
    if rule is None or not rule.is_needed(args):
        return None
    return encode_command([b"EVAL", _SCRIPTS[rule], b"0", *args])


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
    if rule is None or rule.no_op is None or not rule.is_needed(args):
        return None
    return encode_command(rule.no_op(args))


def for_scripts(names: Collection[str], table: CommandTable) -> bytes:
    """Return Lua code that makes the commands in `names` deterministic when a script calls them. Returns b""
    if they are all deterministic already."""
    rules = {rule for name in names for rule in rule_table.for_engine(_FOR_SCRIPTS, name, table)}
    refusals = module_rewrites.refusals_in_scripts(names, table)
    return _definitions(rules, refusals) if rules or refusals else b""
