"""Conditions for the rules that keep the documents of valkey-json equal on all replicas.

* If ARRINSERT, NUMINCRBY or NUMMULTBY fails at a later match, the module keeps the earlier changes and logs
  nothing. The Lua then logs the whole document.
* After ARRAPPEND, ARRINSERT, ARRPOP, ARRTRIM or CLEAR has changed a match, the module uses freed memory for
  the matches inside it. The command is logged, so it would corrupt every engine. The Lua refuses it.
* MSET of version 1.0 validates all updates against the old documents, and crashes if one update changes the
  structure for the next. The Lua refuses overlapping paths.
* The module cannot load a document with a NaN or with more than 128 levels, so one such document would make
  every later snapshot unusable. NUMINCRBY and NUMMULTBY store a NaN if a number is too large for a double,
  and ARRAPPEND and ARRINSERT allow one level too many. The Lua refuses both.
* SET and MSET treat the name of a new member as a JSON pointer. So `user/1700000000` creates an array of that
  many elements on every engine, and each `/` adds a level. The Lua refuses new names with `/` or `~`.
* A slice with a step beyond 32 bits may never end. The Lua refuses it.

All other updates finish their checks before the first change. Even an increment of 1 can fail, because the
module stores numbers such as 2e308 as text. rule_table.py assigns the Lua to commands.
"""

import re
from collections.abc import Sequence
from typing import Final

from azimuth.cluster.front.rules import json_guards

# translation.c has the same limits, and leaves each call that needs the Lua to Python.
LEVELS_MAX: Final = 128
_HUGE_STEP: Final = re.compile(rb":[-+\d ]*:[-+ ]*\d{10}")
_SPECIAL_IN_NAME: Final = re.compile(rb"[/~\\]")
_ORDINARY_NUMBER: Final = re.compile(rb"(?=.*[1-9])[-.\d]{1,30}")


def may_have_huge_step(args: Sequence[bytes]) -> bool:
    """Return whether a path of a JSON command may have a slice with a step of more than 9 digits."""
    return any(map(_HUGE_STEP.search, args[2:]))


def may_be_unsafe_set(args: Sequence[bytes]) -> bool:
    """Return whether JSON.SET or JSON.MSET repeats a key, or may have a huge step or a name with / or ~."""
    keys = args[1:-2:3]
    return len(set(keys)) < len(keys) or any(
        _SPECIAL_IN_NAME.search(path) or _HUGE_STEP.search(path) for path in args[2::3]
    )


def may_be_unsafe_update(args: Sequence[bytes]) -> bool:
    """Return whether an update of arrays or numbers needs one of the checks in the Lua."""
    if len(args) < 3:
        return False
    name, path = args[0].lower(), args[2]
    if b".." in path or _HUGE_STEP.search(path):  # without `..`, all matches have the same depth
        return True
    if name in (b"json.numincrby", b"json.nummultby"):
        return json_guards.may_match_several(args) or not _ORDINARY_NUMBER.fullmatch(args[-1])
    if name == b"json.arrinsert" and json_guards.may_match_several(args):
        return True
    steps_max = 1 + path.count(b".") + path.count(b"[")
    return any(steps_max + value.count(b"[") + value.count(b"{") >= LEVELS_MAX for value in args[3:])
