"""The parser of access strings, which have the syntax of Valkey's ACL rules. Pure.

It accepts a whole line of ACL LIST, and separates the user's state and passwords from the permissions. The
engine validates and evaluates the permissions.
"""

import re
from collections.abc import Iterable
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError

HOLDS_SHARED_STATE = False

ACCESS_CHARS_MAX: Final = 4_096
_QUOTED: Final = re.compile(r'(?:\d+\) )?"(user .*)"')  # a line of ACL LIST, as redis-cli prints it
_HASH: Final = re.compile(r"#[0-9a-f]{64}")
# Azimuth validates the payload of every RESTORE, whatever these flags say.
_IGNORED: Final = ("sanitize-payload", "skip-sanitize-payload")


class AccessString(NamedTuple):
    """The parts of an access string."""

    rules: str  # the permissions, separated by single spaces, after a leading "off" for a disabled user
    passwords: list[str] | None  # SHA-256 hashes in hex; empty for `nopass`, and None if it has neither


def parse_access(text: str) -> AccessString:
    """Parse rules such as "on ~app:* +@read", or a line of ACL LIST, whose user name is ignored.

    Raises ConfigError if the text is too long, is not printable, or has a password in clear text or a rule
    that removes passwords. Unknown rules are left for the engine to reject.
    """
    line = " ".join(text.split())
    if len(line) > ACCESS_CHARS_MAX or not line.isprintable():
        raise ConfigError(f"access string: at most {ACCESS_CHARS_MAX} printable characters")
    if quoted := _QUOTED.fullmatch(line):
        line = re.sub(r'\\(["\\])', r"\1", quoted[1])
    words = line.split()
    is_on, rules = True, []
    passwords: list[str] | None = None
    for word in words[2:] if words[:1] == ["user"] else words:
        rule = word.lower()
        if rule in ("on", "off"):
            is_on = rule == "on"
        elif rule == "nopass":
            passwords = []
        elif _HASH.fullmatch(rule):
            passwords = [*(passwords or ()), rule[1:]]
        elif rule == "reset":
            raise ConfigError("access string: leave 'reset' out; the rules always replace the earlier ones")
        elif rule[0] in "<>#!" or rule == "resetpass":
            raise _password_error(rule if rule == "resetpass" else rule[0] + "…")
        elif rule not in _IGNORED:
            rules.append(word)
    return AccessString(" ".join(rules if is_on else ["off", *rules]), passwords)


def checked_access(text: str) -> str:
    """Return the normalized rules of an access string that must not set passwords. Raises ConfigError."""
    rules, passwords = parse_access(text)
    if passwords is not None:
        raise _password_error("#…" if passwords else "nopass")
    return rules


def _password_error(shown: str) -> ConfigError:
    return ConfigError(f"access string: {shown!r} is not allowed there; passwords have options of their own")


def split_selectors(rules: Iterable[str]) -> list[list[str]] | None:
    """Return the rules outside of parentheses, followed by the rules of each selector. Returns None if a
    parenthesis is not closed, which the engine will report."""
    found: list[list[str]] = [[]]
    is_open = False
    for rule in rules:
        if not is_open and rule.startswith("("):
            is_open, rule = True, rule[1:]
            found.append([])
        if is_open:
            is_open = not rule.endswith(")")
            found[-1] += rule.removesuffix(")").split()
        elif rule.lower() == "clearselectors":
            del found[1:]
        else:
            found[0].append(rule)
    return None if is_open else found
