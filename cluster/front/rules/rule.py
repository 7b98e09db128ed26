"""The types of the rows in rule_table.py. The class of a rule is its action."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from azimuth.cluster.front.native.core import Rule
from azimuth.cluster.front.protocol.command_table import CommandTable

Condition = Callable[[Sequence[bytes]], bool]  # of a command's words, which are not yet validated


class EntryPoint(Enum):
    """A way in which a command, or its result, reaches the engine."""

    PYTHON = "python"  # from a client: session/effect_limits.py, session/translation.py, session/restore.py
    NATIVE = "native"  # from a client, through C: front/native/commands.py
    SCRIPT = "script"  # from a script or function: front/rules/key_guard.py
    FOLLOWED_SERVER = "followed server"  # from the source of a live migration: command_filter.py
    FILE = "file"  # as a value in an RDB file: cluster/rdb/values.py


class Example(NamedTuple):
    """A command that a rule acts on.

    Words are separated by spaces, and the first may list several commands, as in `HDEL|HGETDEL`. `<x*3>`
    stands for `xxx`, and `<dump>` for the DUMP payload of the key `k`.
    """

    command: str
    given: tuple[str, ...] = ()  # commands that prepare the data, without any rule
    error: str = ""  # a part of the error with which the command is refused
    runs: str = ""  # if a replaced command succeeds: a command that only the replacement runs


@dataclass(frozen=True, kw_only=True, eq=False)
class CommandRule:
    """The part that all rules have. A rule holds at each entry point that is not in `exempt`."""

    name: str
    commands: tuple[str, ...]  # in lower case
    reason: str
    examples: tuple[Example, ...]  # at least one for each command
    exempt: Mapping[EntryPoint, str]  # why an entry point needs no check
    # Returns whether an engine with these commands needs the rule. None: every engine needs it.
    engine: Callable[[CommandTable], bool] | None = None
    # How C recognizes the calls that the rule acts on: by a check in translation.c, or by an option. With
    # neither, C leaves all calls of the commands to Python.
    native: Rule | None = None
    native_options: tuple[bytes, ...] = ()
    limits_names: bool = False  # C also leaves a call to Python if one of its first two arguments is long

    def holds_at(self, entry_point: EntryPoint) -> bool:
        """Return whether `entry_point` must apply this rule."""
        return entry_point not in self.exempt


@dataclass(frozen=True, kw_only=True, eq=False)
class Refusal(CommandRule):
    """A rule that refuses some calls with an error, before they change anything."""

    message: str  # without the prefix ERR
    # None for a rule about scripts only, or about the payload of RESTORE, which cluster/rdb checks
    applies: Condition | None
    lua: bytes  # for scripts; defines `applies(name, words)`


@dataclass(frozen=True, kw_only=True, eq=False)
class Replacement(CommandRule):
    """A rule that runs Lua instead of a command. The Lua sees the data, and may refuse the command."""

    lua: bytes  # defines `rewrite(run, words)`; see lua/rewrites/helpers.lua
    applies: Condition | None = None  # may be true too often, because the Lua checks again; None: always
    # A call that changes nothing, for the engine's checks inside MULTI. None: `module_rewrites.probes`.
    no_op: Callable[[Sequence[bytes]], list[bytes]] | None = None
    safe_arity: int = 0  # a call with exactly this many words never needs the Lua; 0: no such number
    uses_helpers: bool = True  # of lua/rewrites/helpers.lua

    def is_needed(self, args: Sequence[bytes]) -> bool:
        """Return whether the call `args` must be replaced."""
        return self.applies is None or self.applies(args)


@dataclass(frozen=True, kw_only=True, eq=False)
class EffectLimit(CommandRule):
    """A rule that keeps a command's effects within one log entry, by lowering its COUNT or refusing it."""

    # Receives the words and the limit in bytes. Returns the words to execute instead, or None. Raises Err to
    # refuse the command. Without this function, the effects depend on the data, and session/preflight.py
    # checks them.
    limit: Callable[[list[bytes], int], list[bytes] | None] | None
