"""Matches PSUBSCRIBE patterns, for the messages and counts that a node computes without the engine."""

import re
from collections.abc import Iterable
from typing import Final

# A pattern with wildcards matches nothing beyond these limits, because compiling or matching it is slow.
PATTERN_BYTES_MAX: Final = 256
CHANNEL_BYTES_MAX: Final = 4096
_NOTIFICATION_PREFIXES: Final = (b"__keyspace@", b"__keyevent@")
_LITERAL_PREFIX: Final = re.compile(rb"[^*?\[\\]*")
_SET_ITEM: Final = re.compile(rb"\\(.)|([^\]])-(.)|([^\]])", re.S)
_TOKEN: Final = re.compile(rb"\[(\^?)((?>\\.|[^\]]-.|[^\]])*+)\]?|\\?(.)", re.S)


def matches(pattern: bytes, channel: bytes) -> bool:
    """Return whether `pattern` matches `channel`, as in Valkey. `fnmatch` has another syntax for sets and
    escapes."""
    if not channel or len(pattern) > PATTERN_BYTES_MAX:
        return pattern == channel and (not channel or literal_prefix(pattern) == pattern)
    prefix = literal_prefix(pattern)
    if prefix == pattern:
        return pattern == channel
    if not channel.startswith(prefix) or len(channel) > CHANNEL_BYTES_MAX:
        return False
    return re.fullmatch(as_regex(pattern), channel, re.S) is not None


def can_match_exactly(pattern: bytes, channel: bytes) -> bool:
    """Return whether `matches` certainly agrees with Valkey, because its limits do not matter."""
    if len(pattern) <= PATTERN_BYTES_MAX and len(channel) <= CHANNEL_BYTES_MAX:
        return True
    return not channel.startswith(literal_prefix(pattern))


def covers_notifications(channels: Iterable[bytes], patterns: Iterable[bytes]) -> bool:
    """Return whether subscriptions to `channels` and `patterns` may receive keyspace notifications."""
    beginnings = [literal_prefix(pattern) for pattern in patterns]
    return any(name.startswith(_NOTIFICATION_PREFIXES) for name in (*channels, *beginnings)) or any(
        prefix.startswith(beginning) for prefix in _NOTIFICATION_PREFIXES for beginning in beginnings
    )


def literal_prefix(pattern: bytes) -> bytes:
    """Return the part of `pattern` before its first special character."""
    found = _LITERAL_PREFIX.match(pattern)
    assert found is not None
    return found[0]


def as_regex(pattern: bytes) -> bytes:
    """Translate a pattern. Each part between two stars takes its first match, which avoids backtracking."""
    parts = [b""]
    for token in _TOKEN.finditer(pattern):
        if token[0] == b"*":
            parts.append(b"")
        elif token[3] is not None:
            parts[-1] += b"." if token[0] == b"?" else re.escape(token[3])
        else:
            parts[-1] += _as_set(token[2], is_negated=bool(token[1]))
    if len(parts) == 1:
        return parts[0]
    return b"".join([parts[0], *(b"(?>.*?%b)" % part for part in parts[1:-1]), b".*", parts[-1]])


def _as_set(items: bytes, *, is_negated: bool) -> bytes:
    ends = (sorted(b"".join(item)) for item in _SET_ITEM.findall(items))
    ranges = b"".join(b"\\x%02x-\\x%02x" % (each[0], each[-1]) for each in ends)
    if not ranges:
        return b"." if is_negated else b"(?!)"
    return b"[%b%b]" % (b"^" * is_negated, ranges)
