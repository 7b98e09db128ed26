"""Decides which commands the native path handles, and describes each command for its table in C."""

from collections.abc import Iterator
from functools import lru_cache
from typing import Final

from azimuth.cluster.front.commands.cursors import CURSOR_AT
from azimuth.cluster.front.commands.replica_read import NOT_TOUCHING, may_read_at_replicas
from azimuth.cluster.front.forwarding.forwarded import is_data_command
from azimuth.cluster.front.native.core import FIRST_ARGUMENT, Flag, Kind, NativeCommand, Rule
from azimuth.cluster.front.protocol.command_sets import SCRIPTS
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.protocol.key_spec import KeySpec
from azimuth.cluster.front.rules import determinism, rule_table
from azimuth.cluster.front.rules.rule import CommandRule, EntryPoint
from azimuth.cluster.slot_moves.foreign_keys import LISTINGS

HOLDS_SHARED_STATE = True

KEY_SPECS_MAX: Final = 2  # as in commands.h
_TRANSACTION: Final = {"multi": Kind.MULTI, "exec": Kind.EXEC, "watch": Kind.WATCH, "unwatch": Kind.UNWATCH}
_RULES: Final = rule_table.by_command(CommandRule, EntryPoint.NATIVE)
_TRANSLATED: Final = dict.fromkeys(("eval", "eval_ro", "evalsha", "evalsha_ro"), Rule.SCRIPT)
# Python may change these commands for any engine, although no row of the rule table requires it.
_PYTHON_COMMANDS: Final = frozenset({*CURSOR_AT, *rule_table.RESTORES})
# With one of these words, a command may use other slots or databases.
_PYTHON_OPTIONS: Final = {"copy": (b"db",), "sort": (b"by", b"get"), "sort_ro": (b"by", b"get")}
# The commands whose `CommandSpec.variant` C recognizes, or leaves to Python.
_VARIANTS_KNOWN: Final = frozenset({"copy", "xread", "xreadgroup"})


@lru_cache(maxsize=1)  # the nodes of a simulation share one table
def native_commands(table: CommandTable) -> tuple[NativeCommand, ...]:
    """Return an entry for each of the engine's commands, and for each subcommand that has keys."""
    return tuple(_describe_all(table))


def _describe_all(table: CommandTable) -> Iterator[NativeCommand]:
    for spec in table.specs.values():
        with_keys = {sub.full_name: sub for sub in spec.subcommands.values() if not sub.is_keyless}
        if with_keys:
            yield NativeCommand(spec.name, spec.arity, kind=Kind.CONTAINER, key_specs=())
            yield from (_describe(sub, table) for sub in with_keys.values())
        else:
            yield _describe(spec, table)


def _describe(spec: CommandSpec, table: CommandTable) -> NativeCommand:
    name, key_specs = spec.full_name, _key_specs(spec)
    rules = list(rule_table.for_engine(_RULES, spec.name, table))
    checks = {_TRANSLATED.get(name), *(rule.native for rule in rules)}
    needed = [check for check in Rule if check in checks and check is not Rule.NONE]
    options = [*_PYTHON_OPTIONS.get(name, ()), *(word for rule in rules for word in rule.native_options)]
    is_described = (
        key_specs is not None
        and name not in _PYTHON_COMMANDS
        and (spec.variant is None or name in _VARIANTS_KNOWN)
        and all(rule.native is not None or rule.native_options for rule in rules)
        and len(needed) <= 1  # C has one check for each command
    )
    return NativeCommand(
        name,
        spec.known_arity or spec.arity,  # C leaves a call with another arity to Python, which refuses it
        _flags(spec, knows_keys=key_specs is not None, limits_names=any(rule.limits_names for rule in rules)),
        _kind(spec) if is_described else Kind.PYTHON,
        needed[0] if needed else Rule.NONE,
        key_specs or (),
        tuple(dict.fromkeys(options)),
        determinism.replacement_script(name, table) or b"",
    )


def _kind(spec: CommandSpec) -> Kind:
    if spec.disposition is Disposition.TRANSACTION:
        return _TRANSACTION.get(spec.name, Kind.PYTHON)
    return Kind.DATA if is_data_command(spec) else Kind.PYTHON


def _key_specs(spec: CommandSpec) -> tuple[KeySpec, ...] | None:
    """Return where C finds the command's keys, or None if C cannot find them."""
    if spec.find_keys is not None:  # SORT and GEORADIUS; the flag STORES adds the destination
        return (FIRST_ARGUMENT,)
    if spec.first_key:
        last_key = spec.last_key if spec.last_key < 0 else spec.last_key - spec.first_key
        return (FIRST_ARGUMENT._replace(begin=spec.first_key, last_key=last_key, step=spec.key_step),)
    searches_forward = all(key_spec.begin > 0 for key_spec in spec.key_specs)
    return spec.key_specs if searches_forward and len(spec.key_specs) <= KEY_SPECS_MAX else None


def _flags(spec: CommandSpec, *, knows_keys: bool, limits_names: bool) -> Flag:
    flags = {
        Flag.READS_A_KEY: spec.key_at > 0 and spec.is_read,
        Flag.MAY_WRITE: spec.is_write,
        Flag.CHANGES_KEYS: "write" in spec.flags or bool(spec.subcommands) or not knows_keys,
        Flag.BLOCKS: spec.is_blocking,
        Flag.BLOCKS_WITH_OPTION: spec.variant is not None and spec.variant.is_blocking,
        Flag.RUNS_SCRIPT: spec.name in SCRIPTS,
        Flag.NEEDS_MEMORY: "denyoom" in spec.flags,
        Flag.STORES: spec.find_keys is not None and spec.is_write,
        Flag.LIMITS_NAMES: limits_names,
        Flag.READS_AT_REPLICAS: may_read_at_replicas(spec),
        Flag.READS_FIELDS: "@hash" in spec.categories,
        Flag.DOES_NOT_TOUCH: spec.name in NOT_TOUCHING,
        Flag.LISTS_KEYS: spec.name in LISTINGS,
    }
    return Flag(sum(flag for flag, is_set in flags.items() if is_set))
