"""Which keys have changes that the log has not committed yet. Pure.

A read waits for those alone (gate.py, rule 3), as in Amazon MemoryDB (SIGMOD 2024). What changed is read from
the effect stream, not from clients' commands: so what a script changed is in it, an expiry, and a command
whose client is gone. It is read only on demand: while no client reads, writes pay nothing for it.

A key is known by its name alone, whatever its database: a read may also wait for a write to another key of
that name, which is safe, and rare.

Invariant: committed ≤ tapped. Of the stream up to `_read` every change is in `_until` or committed; `_unread`
is the rest. Every offset that we are given is where a command ends, except for those of the tap.
"""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Final

import hiredis

from azimuth.cluster.types import Offset

LOOK_BYTES_MAX: Final = 256 << 10  # 6 ms; beyond that a read waits for the next commit, as others do
KEYS_MAX: Final = 4096  # beyond that the committed ones are looked for and forgotten
KeysOf = Callable[[list[bytes]], Sequence[bytes] | None]


class UncommittedKeys:
    def __init__(self, keys_of: KeysOf) -> None:
        """`keys_of`: the keys that an effect may change; None if that may be any."""
        self._keys_of = keys_of
        self._unread: deque[bytes] = deque()
        self._until: dict[bytes, Offset] = {}  # the commit that a key waits for; it may be over
        self.reset(Offset(0))

    def reset(self, offset: Offset) -> None:
        """Everything before `offset` is committed, and there is no more."""
        self.tapped = self._committed = self._read = self._all_until = offset
        self._reader = hiredis.Reader()
        self._keys_max = KEYS_MAX
        self._unread.clear()
        self._until.clear()

    def on_effects(self, data: bytes) -> None:
        """Cut anywhere."""
        self._unread.append(data)
        self.tapped = Offset(self.tapped + len(data))

    def on_committed(self, offset: Offset) -> None:
        if offset >= self.tapped:
            self.reset(offset)
            return
        self._committed = offset
        if offset > self._read:
            self._skip(offset)

    def _skip(self, offset: Offset) -> None:
        """What no read has asked about, except perhaps for the beginning of a command."""
        size = offset - self._read
        unread = self._unread
        while size >= len(unread[0]):
            size -= len(unread.popleft())
        unread[0] = unread[0][size:]
        self._read = offset
        self._reader = hiredis.Reader()
        self._until.clear()

    def is_clean(self, key: bytes, offset: Offset) -> bool:
        """Is every change of the key before `offset` committed? False as well if that cannot be told: the tap
        has not yet brought everything before it, or too much to look at."""
        if offset > self.tapped or self.tapped - self._read > LOOK_BYTES_MAX:
            return False
        if self._unread:
            self._look()
        return max(self._all_until, self._until.get(key, 0)) <= self._committed

    def _look(self) -> None:
        """At what the tap has brought. A key waits for the end of all that: a little more than its own."""
        end = self._read = self.tapped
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
