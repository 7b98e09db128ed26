"""Applies the refusals and effect limits of front/rules/rule_table.py to a client's command.

Left out: the effects of scripts and transactions, which are known only afterwards (shard/batcher.py).
"""

from typing import Final

from azimuth.cluster.errors import Err
from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import Command, encode_command, strict_integer
from azimuth.cluster.front.rules import rule_table
from azimuth.cluster.front.rules.effect_guards import EFFECT_BYTES_MAX, too_large_error
from azimuth.cluster.front.rules.rule import CommandRule, EffectLimit, EntryPoint, Refusal
from azimuth.cluster.lua_files import load_lua

_RULES: Final = {
    name.encode(): limits
    for name, rules in rule_table.by_command(CommandRule, EntryPoint.PYTHON).items()
    if (limits := [rule for rule in rules if isinstance(rule, Refusal | EffectLimit)])
}
_POP_IS_TOO_LARGE: Final = load_lua(__file__, "pop_size.lua")


def limit_effects(command: Command, table: CommandTable | None, bytes_max: int = EFFECT_BYTES_MAX) -> Command:
    """Lower or add a command's COUNT if needed, so that its replicated writes fit into `bytes_max`.

    Returns the command to execute. Raises Err if a rule refuses the command, or if no COUNT can make the
    writes fit. Invalid arguments are left for the engine to report. `table` has the engine's commands. Until
    it is known, no command is executed, and the rules for particular engines are left out.
    """
    for rule in _RULES.get(command.args[0].lower(), ()):
        if rule.engine is not None and (table is None or not rule.engine(table)):
            continue
        if isinstance(rule, Refusal) and rule.applies is not None and rule.applies(command.args):
            raise Err(rule.message)
        if isinstance(rule, EffectLimit) and rule.limit and (args := rule.limit(command.args, bytes_max)):
            command = Command(args, encode_command(args))
    return command


def pop_size_check(args: list[bytes], bytes_max: int = EFFECT_BYTES_MAX) -> bytes | None:
    """Build a read-only script call that estimates whether an SPOP is too large for one Raft log entry.
    Returns None if the SPOP removes at most one member, and so needs no check."""
    count = strict_integer(args[2]) if len(args) == 3 else None
    if count is None or count <= 1:
        return None
    return encode_command([b"EVAL_RO", _POP_IS_TOO_LARGE, b"1", args[1], args[2], b"%d" % bytes_max])


def pop_refusal(check_reply: bytes, bytes_max: int = EFFECT_BYTES_MAX) -> bytes:
    """Convert the result of the size check before an SPOP into an error reply, or b"" if the SPOP may run.
    The check tests whether the popped members fit into one Raft log entry."""
    if check_reply == b":1\r\n":
        return too_large_error("SPOP", bytes_max, "pop fewer members at a time").resp()
    return check_reply if check_reply.startswith(b"-BUSY ") else b""
