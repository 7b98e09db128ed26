"""Conditions for the rules that keep the documents of valkey-json equal on all replicas.

* If ARRINSERT, NUMINCRBY or NUMMULTBY fails at a later match, the module keeps the earlier changes and logs
  nothing. The Lua then logs the whole document.
* After ARRAPPEND, ARRINSERT, ARRPOP, ARRTRIM or CLEAR has changed a match, the module uses freed memory for
  the matches inside it. The command is logged, so it would corrupt every engine. The Lua refuses it.
* MSET of version 1.0 validates all updates against the old documents, and crashes if one update changes the
  structure for the next. The Lua refuses overlapping paths.

All other updates finish their checks before the first change. Even an increment of 1 can fail, because the
module stores numbers such as 2e308 as text. rule_table.py assigns the Lua to commands.
"""

from collections.abc import Sequence


def may_have_nested_matches(args: Sequence[bytes]) -> bool:
    """Return whether the path of a JSON update has `..`. Without it, all matches have the same depth."""
    return len(args) > 2 and b".." in args[2]


def repeats_key(args: Sequence[bytes]) -> bool:
    """Return whether a JSON.MSET names a key twice."""
    return len(set(args[1::3])) < len(args[1::3])
