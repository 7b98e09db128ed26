"""Conditions for the rules that refuse the JSON commands that would crash RedisJSON.

An update first finds all matches, and then changes them one by one. The module crashes if it does not find
the expected structure at a match. These are the causes:

* A path with `..` has matches that lie inside each other, and the command shifts array elements (ARRINSERT,
  ARRPOP, ARRTRIM) or stores a value with an array (SET, MERGE, MSET). Without `..`, all matches have the
  same depth.
* JSON.MSET has overlapping paths in one key, and the first stores an array. If both are the root of a new
  key, the module loses the second value.
* A filter selects among the members of an object. The module then takes a member's position for its name,
  and updates the wrong member if one is named like a position. Otherwise it misses the match.

Reads and updates also crash if an array index does not fit into 64 bits, or if a path has so many steps,
parentheses or operators that the module's stack overflows.

The checks are conservative: they may refuse a command that the module would survive. rule_table.py
assigns them to commands.
"""

import re
from collections.abc import Sequence
from typing import Final

PATH_PARTS_MAX: Final = 1_000  # occurrences of . [ ( & and |; as in translation.c
_MATCHES_SEVERAL: Final = re.compile(rb"[*,:?]|\.\.")  # as in json_partial_updates.lua and translation.c
_INDEXES: Final = re.compile(rb"\[([-\d ,:]{19,})")
_19_DIGITS: Final = re.compile(rb"\d{19}")


def _may_be_oversized(path: bytes) -> bool:
    if len(path) > PATH_PARTS_MAX:
        return True
    return len(path) > 19 and any(map(_19_DIGITS.search, _INDEXES.findall(path)))


def may_read_oversized_path(args: Sequence[bytes]) -> bool:
    """Return whether a path of a JSON read may be too long, or has an array index of more than 18 digits."""
    name = args[0].lower()
    paths = args[2:] if name == b"json.get" else args[3:4] if name == b"json.debug" else args[2:3]
    return any(map(_may_be_oversized, paths))


def may_have_unsafe_path(args: Sequence[bytes]) -> bool:
    """Return whether the path of a JSON update may have a filter or be oversized."""
    return len(args) > 2 and (b"?" in args[2] or _may_be_oversized(args[2]))


def may_set_nested_values(args: Sequence[bytes]) -> bool:
    """Return whether JSON.SET, JSON.MERGE or JSON.MSET repeats a key, stores an array at a path with `..`, or
    may have an unsafe path."""
    keys, paths, values = args[1::3], args[2::3], args[3::3]
    return len(set(keys)) < len(keys) or any(
        b"?" in path or (b".." in path and b"[" in value) or _may_be_oversized(path)
        for path, value in zip(paths, values, strict=False)
    )


def may_fail_halfway(args: Sequence[bytes]) -> bool:
    """Return whether a JSON update may change one match and then fail at another, may have an unsafe
    path, or has the option FORMAT."""
    name, path = args[0].lower(), b"".join(args[2:3])
    if may_have_unsafe_path(args):
        return True
    if name == b"json.numincrby":
        try:
            if abs(float(b"".join(args[3:4]))) < 1e290:
                return False
        except ValueError:
            return False
    return bool(_MATCHES_SEVERAL.search(path)) or (name == b"json.arrpop" and path.lower() == b"format")


def may_match_several(args: Sequence[bytes]) -> bool:
    """Return whether the path of a JSON update may have several matches."""
    return len(args) > 2 and bool(_MATCHES_SEVERAL.search(args[2]))
