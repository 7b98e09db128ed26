"""Extends a user's ACL rules so that they treat the commands of modules like the engine's own.

Redis Stack's modules put their commands into no ACL category, and demand the right to read and write every
key, also for a read. So the node evaluates the rules for these commands itself, and gives the engine the
result by name. The commands that the node refuses are denied, and so are the search commands, which the node
runs on the user's behalf. That keeps scripts from calling them.

If the engine has only commands that this version knows, and no module, the rules stay as they are.
"""

import re
from collections.abc import Iterable, Sequence
from functools import lru_cache
from typing import Final

from azimuth.cluster.access.access_string import split_selectors
from azimuth.cluster.front.protocol.command_sets import SCRIPTS
from azimuth.cluster.front.protocol.command_table import CommandSpec, CommandTable, Disposition
from azimuth.cluster.front.rules import determinism, module_rewrites

HOLDS_SHARED_STATE = False

_ALIASES: Final = {"allcommands": "+@all", "nocommands": "-@all"}
_CACHED_MAX: Final = 64
_KEY_RULE: Final = re.compile(r"[~%]|(?i:allkeys|resetkeys)$")
_KEY_RIGHTS: Final = re.compile(r"^%\w+~")


def without_module_categories(access: str, table: CommandTable | None) -> list[str]:
    """Split `access` into rules, and replace categories such as `+@json`, which the engine may not know, with
    their commands."""
    added = () if table is None else table.added_specs
    rules: list[str] = []
    for word in access.split():
        rule = word.removeprefix("(").removesuffix(")")
        family = rule[2:].lower() if rule.startswith(("+@", "-@")) else ""
        if family and (names := [spec.full_name for spec in added if spec.family == family]):
            word = word.replace(rule, " ".join(rule[0] + name for name in names))
        rules += word.split()
    return rules


def rules_for_engine(access: str, table: CommandTable | None) -> list[str]:
    """Return the arguments of ACL SETUSER that give a user the rights that `access` describes."""
    rules = without_module_categories(access, table)
    parsed = split_selectors(rules)
    if table is None or not table.added_specs or parsed is None:
        return rules
    root, *selectors = (_extended(each, table) for each in parsed)
    in_parentheses = [f"({' '.join(each)})" for group in (root[1:], *selectors) for each in group]
    # As with `determinism.ACL_RULES`, the engine checks each command that these scripts call.
    scripts = {determinism.replacement_script(name, table) for name in module_rewrites.REPLACED}
    return [*root[0], *in_parentheses, *sorted(f"+eval|{script.decode()}" for script in scripts if script)]


def selectors_that_allow(access: str, spec: CommandSpec, table: CommandTable) -> list[list[str]]:
    """Return the rules of each selector in `access` that allows the module's command `spec`. The rules
    outside of parentheses count as a selector."""
    selectors = split_selectors(without_module_categories(access, table)) or []
    return [rules for rules in selectors if _is_allowed(spec, rules)]


@lru_cache(_CACHED_MAX)
def selectors_for_delivery_counts(access: str, table: CommandTable | None) -> tuple[str, ...]:
    """Return the selectors that let the replacement of XREADGROUP run XCLAIM for a user who may not claim.

    The node then refuses that user's own XCLAIM. It could not enforce that in the user's scripts, so a user
    who may run scripts gets no selector.
    """
    selectors = split_selectors(access.split()) or []
    if table is None or not table.specs.keys() >= {"xreadgroup", "xclaim"}:
        return ()
    others = [table.specs[name] for name in ("xclaim", "xautoclaim", *SCRIPTS) if name in table.specs]
    if any(_is_allowed(spec, rules) is not False for rules in selectors for spec in others):
        return ()
    reading = [rules for rules in selectors if _is_allowed(table.specs["xreadgroup"], rules) is not False]
    keys = ([_KEY_RIGHTS.sub("~", rule) for rule in rules if _KEY_RULE.match(rule)] for rules in reading)
    return tuple(f"({' '.join([*patterns, '+xclaim'])})" for patterns in keys)


def denials_for_everyone(table: CommandTable | None) -> list[str]:
    """Return the rules for the engine's `default` user, which runs clients' scripts if no login is required.

    The node runs its own search commands as that user, so they stay allowed.
    """
    added = () if table is None else table.added_specs
    return [f"-{spec.full_name}" for spec in added if _is_refused(spec) and spec.family != "search"]


def with_rule_in_selectors(rules: list[str], added: str) -> list[str]:
    """Return `rules` with the rule `added` at the end of each selector in parentheses."""
    root, *selectors = split_selectors(rules) or [rules]
    return [*root, *(f"({' '.join([*each, added])})" for each in selectors)]


def _is_refused(spec: CommandSpec) -> bool:
    return spec.disposition is Disposition.REFUSED


def _extended(rules: list[str], table: CommandTable) -> list[list[str]]:
    """Return one selector's `rules` with a decision about each added command, followed by a further selector
    if the modules' reads need one for read-only key patterns."""
    by_name, reads = _decisions(tuple(rule for rule in rules if rule[0] not in "~%&"), table)
    selectors = [[*rules, *by_name]]
    if reads and (patterns := _read_only_patterns(rules)):
        selectors.append([*patterns, *reads])
    return selectors


@lru_cache(_CACHED_MAX)  # up to 1,000 users are sent in one turn, and most differ only in their patterns
def _decisions(rules: tuple[str, ...], table: CommandTable) -> tuple[list[str], list[str]]:
    """Return a rule that allows or denies each added command, and the rules for the modules' allowed
    reads."""
    decisions = [(spec, not spec.is_about_index and _is_allowed(spec, rules)) for spec in table.added_specs]
    by_name = [
        ("+" if allowed else "-") + spec.full_name for spec, allowed in decisions if allowed is not None
    ]
    reads = [f"+{spec.full_name}" for spec, allowed in decisions if allowed and spec.family and spec.is_read]
    return by_name, reads


def _is_allowed(spec: CommandSpec, rules: Sequence[str]) -> bool | None:
    """Return whether `rules` allow a command; the last rule that covers it decides. Returns None if that rule
    allows only one first argument, such as `+json.debug|help`, which the engine evaluates correctly."""
    if _is_refused(spec):
        return False
    for rule in reversed(rules):
        rule = _ALIASES.get(rule.lower(), rule.lower())
        sign, subject = rule[0], rule[1:]
        if sign in "+-" and (subject in ("@all", spec.name, spec.full_name) or subject in spec.categories):
            return sign == "+"
        if rule.startswith(f"+{spec.full_name}|"):
            return None
    return False


def _read_only_patterns(rules: Iterable[str]) -> list[str]:
    """Return the key patterns that `rules` grant for reading only, as patterns with full access."""
    patterns: list[str] = []
    for rule in rules:
        if rule.lower() == "resetkeys":
            patterns.clear()
        elif rule.lower().startswith("%r~"):
            patterns.append(rule[2:])
    return ["~*"] if "~*" in patterns else patterns
