"""Tracks the keys that have uncommitted changes. Pure.

A single-key read waits only for changes of its own key (gate.py, rule 3), as in Amazon MemoryDB (SIGMOD
2024). Changed keys are taken from the effect stream, not from clients' commands, so they include the writes
of scripts, expiries and commands of disconnected clients. The stream is parsed only on demand, so writes pay
nothing while no client reads.

Keys are tracked by name regardless of their database. A read may therefore wait for a write to a key of the
same name in another database, which is safe and rare.

Invariants: committed ≤ tapped. Every change up to `_read` is committed or recorded in `_until`, and `_unread`
holds the rest of the stream from `_kept` on. Older bytes are dropped, because no more than `PARSE_BYTES_MAX`
are ever parsed. All offsets that callers pass are command boundaries; only the tap's data may end
mid-command.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import hiredis

from azimuth.cluster.types import Offset

PARSE_BYTES_MAX: Final = 256 << 10  # about 6 ms of parsing; with a larger backlog a read waits for the commit
KEYS_MAX: Final = 4096  # above this many tracked keys, the committed ones are pruned
KeysOf = Callable[[list[bytes]], Sequence[bytes] | None]


class UncommittedKeys:
    def __init__(self, keys_of: KeysOf) -> None:
        """Create an empty tracker of keys with uncommitted changes. `keys_of` returns the keys that a
        replicated command may change, or None if it may change any key."""
        self._keys_of = keys_of
        self._unread: deque[bytes] = deque()
        self._until: dict[bytes, Offset] = {}  # offset that each key waits for; may be committed already
        self.reset(Offset(0))

    def reset(self, offset: Offset) -> None:
        """Forget which keys have uncommitted changes, and restart tracking at replication offset `offset`.
        Everything before that offset must be committed."""
        self.tapped = self._committed = self._read = self._kept = self._all_until = offset
        self._reader = hiredis.Reader()
        self._keys_max = KEYS_MAX
        self._unread.clear()
        self._until.clear()

    def on_effects(self, data: bytes) -> None:
        """Buffer data from the engine's replication stream. It is parsed lazily, when a read needs to know
        which keys have uncommitted changes. `data` may end in the middle of a command."""
        unread = self._unread
        unread.append(data)
        self.tapped = Offset(self.tapped + len(data))
        while self.tapped - self._kept - len(unread[0]) > PARSE_BYTES_MAX:
            self._kept = Offset(self._kept + len(unread.popleft()))

    def on_committed(self, offset: Offset) -> None:
        if offset >= self.tapped:
            self.reset(offset)
            return
        self._committed = offset
        if offset > self._read:
            self._skip(offset)

    def _skip(self, offset: Offset) -> None:
        """Discard the unparsed replication data before `offset`, because it is committed. Also discard any
        partial command in the parser."""
        if (size := offset - self._kept) > 0:
            unread = self._unread
            while size >= len(unread[0]):
                size -= len(unread.popleft())
            unread[0] = unread[0][size:]
            self._kept = offset
        self._read = offset
        self._reader = hiredis.Reader()
        self._until.clear()

    def is_clean(self, key: bytes, offset: Offset) -> bool:
        """Return whether every change of `key` before replication offset `offset` is committed.

        Also returns False if the replication stream has not been received up to `offset`, or if too much of
        it is unparsed.
        """
        if offset > self.tapped or self.tapped - self._read > PARSE_BYTES_MAX:
            return False
        if self._unread:
            self._parse_unread()
        return max(self._all_until, self._until.get(key, 0)) <= self._committed

    def _parse_unread(self) -> None:
        """Parse the buffered replication data and record which keys it changes.

        As a simplification, all these keys count as uncommitted until the whole buffer has committed.
        """
        end = self._read = self._kept = self.tapped
        reader = self._reader
        for data in self._unread:
            reader.feed(data)
        self._unread.clear()
        while (effect := reader.gets()) is not False:
            keys = self._keys_of(effect)
            if keys is None:
                self._all_until = end
            else:
                self._until.update(dict.fromkeys(keys, end))
        if len(self._until) > self._keys_max:
            self._until = {key: until for key, until in self._until.items() if until > self._committed}
            self._keys_max = max(KEYS_MAX, 2 * len(self._until))
