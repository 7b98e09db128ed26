"""The keys that a reader of the feed asks for."""

import re
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.front.protocol.channel_patterns import as_regex, literal_prefix
from azimuth.cluster.proof_keys import PREFIX, is_proof_key

STREAM_PREFIX: Final = b"azimuth:changes:"  # a feed that showed its own stream would never end
OWN_PREFIXES: Final = (STREAM_PREFIX, PREFIX.encode())


def is_own_key(key: bytes) -> bool:
    """Return whether Azimuth itself writes `key`. All such keys begin with one of `OWN_PREFIXES`."""
    return key.startswith(STREAM_PREFIX) or is_proof_key(key)


class KeyFilter:
    """The keys that match one of the `patterns` of KEYS, or equal one of `names`. Without either, all keys.

    `needles` are bytes of which a command with such a key contains at least one, or None if there are none.
    """

    def __init__(self, patterns: Sequence[bytes] = (), names: Sequence[bytes] = ()) -> None:
        self.patterns, self.names = tuple(patterns), tuple(names)
        self.matches_all = not (patterns or names) or b"*" in patterns
        choices = [*map(as_regex, patterns), *map(re.escape, names)]
        self._match: Callable[[bytes], object] = re.compile(b"|".join(choices), re.S).fullmatch
        prefixes = [literal_prefix(pattern) for pattern in patterns]
        self.needles: list[bytes] | None = None
        if not self.matches_all and all(prefixes):
            self.needles = [b"\n" + prefix for prefix in prefixes] + [b"\n%b\r" % name for name in names]

    def matches(self, key: bytes) -> bool:
        if key.startswith(OWN_PREFIXES) and is_own_key(key):
            return False
        return self.matches_all or self._match(key) is not None
