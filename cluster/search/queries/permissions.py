"""Decides whether a user may use an index.

The engine would check the index's name against the user's key patterns, and then show every document. Here a
user must be allowed every key that the index could hold: for each of the index's prefixes, one of the user's
patterns must match all keys with that prefix. So no document, count or aggregate needs to be filtered.
"""

import re
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import NoPermission
from azimuth.cluster.search.queries.plan import quoted

_KEY_RULE: Final = re.compile(r"(?:%([RW]+))?~(.*)", re.IGNORECASE)
# A class is understood only if it holds letters, digits and ranges. A lone `[` makes the pattern unusable.
_GLOB_PART: Final = re.compile(rb"\\.|\[\^?(?:\w-\w|\w)+\]|.", re.DOTALL)


class _Patterns(NamedTuple):
    """The key patterns of one ACL selector."""

    readable: list[bytes]
    writable: list[bytes]


class KeyAccess:
    """The keys that a user may access with one command."""

    def __init__(self, user: str, selectors: Iterable[Sequence[str]]) -> None:
        """`selectors` holds the rules of each of the user's ACL selectors that allows the command."""
        self._user = user
        self._selectors = [_patterns_of(rules) for rules in selectors if _allows_database_0(rules)]

    def allows(self, prefixes: Iterable[bytes], *, writes: bool = False) -> bool:
        """Return whether the user may read all keys that begin with one of `prefixes`, and with `writes` also
        write them."""
        return all(
            any(
                _covered(prefix, selector.readable) and (not writes or _covered(prefix, selector.writable))
                for selector in self._selectors
            )
            for prefix in prefixes
        )

    def check(self, prefixes: Sequence[bytes], *, writes: bool = False) -> None:
        """Raise NoPermission unless `allows` is true."""
        for prefix in prefixes:
            if not self.allows([prefix], writes=writes):
                raise NoPermission(
                    f"User {self._user} has no permissions to {'delete' if writes else 'read'} all documents "
                    f"of this index: it needs the key pattern {quoted(b'~' + prefix + b'*')}"
                )


def readable_patterns(selectors: Iterable[Sequence[str]]) -> list[bytes]:
    """Return the key patterns that any of `selectors` may read, in any database."""
    return [pattern for rules in selectors for pattern in _patterns_of(rules).readable]


def _allows_database_0(rules: Sequence[str]) -> bool:
    for rule in map(str.lower, reversed(rules)):
        if rule in ("alldbs", "resetdbs") or rule.startswith("db="):
            return rule == "alldbs" or "0" in rule.removeprefix("db=").split(",")
    return True


def _patterns_of(rules: Sequence[str]) -> _Patterns:
    patterns = _Patterns([], [])
    for rule in rules:
        if rule.lower() == "resetkeys":
            patterns = _Patterns([], [])
        elif found := _KEY_RULE.fullmatch("~*" if rule.lower() == "allkeys" else rule):
            for letter, granted in zip("RW", patterns, strict=True):
                if letter in (found[1] or "RW").upper():
                    granted.append(found[2].encode())
    return patterns


def _covered(prefix: bytes, patterns: Iterable[bytes]) -> bool:
    return any(covers(pattern, prefix) for pattern in patterns)


def covers(pattern: bytes, prefix: bytes) -> bool:
    """Return whether the glob `pattern` certainly matches every key that begins with `prefix`. That is so if
    it matches the prefix itself and ends with `*`."""
    parts = _GLOB_PART.findall(pattern)
    if parts[-1:] != [b"*"] or b"[" in parts:
        return False
    ends = {0}  # the lengths of the beginnings of `prefix` that the parts so far can match
    for part in parts[:-1]:
        if part == b"*":
            ends = set(range(min(ends), len(prefix) + 1))
        else:
            ends = {end + 1 for end in ends if end < len(prefix) and _matches(part, prefix[end])}
        if not ends:
            return False
    return True


def _matches(part: bytes, byte: int) -> bool:
    """Return whether one part of a glob, other than `*`, matches `byte`."""
    if part[:1] != b"[":
        return part == b"?" or part[-1] == byte
    ranges = re.findall(rb"\w-\w|\w", part)
    is_listed = any(min(one[0], one[-1]) <= byte <= max(one[0], one[-1]) for one in ranges)
    return is_listed != part.startswith(b"[^")
