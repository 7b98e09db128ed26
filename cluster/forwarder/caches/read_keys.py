"""The keys that the clients with CLIENT TRACKING may have cached.

The table is limited like the engine's own: when it is full, keys are invalidated although they have not
changed. So a client never has a cached key that the table lacks.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from itertools import islice
from typing import Final

from azimuth.cluster.front.commands.tracking_redirect import invalidation_of
from azimuth.cluster.front.session.session import Session

HOLDS_SHARED_STATE = False

ENTRY_BYTES: Final = 100  # the memory of one key, besides its invalidation
EVICTED_SHARE: Final = 16  # a client loses 1/16 of its keys at once, so that the search for it is rare
EVICTED_KEYS_MAX: Final = 4096


@dataclass(slots=True)
class _Keys:
    """One client's keys as encoded invalidations, the oldest first."""

    frames: dict[bytes, None] = field(default_factory=dict)
    size: int = 0


class ReadKeys:
    """The table of all clients of one node or router."""

    def __init__(self, bytes_max: Callable[[], int]) -> None:
        self._bytes_max = bytes_max
        self._by_client: dict[Session, _Keys] = {}
        self._size = 0
        self._large: list[Session] = []  # the clients that lose keys next, the largest last

    def bytes_of(self, session: Session) -> int:
        return self._by_client[session].size if session in self._by_client else 0

    def add(self, session: Session, keys: Iterable[bytes]) -> None:
        """Record the keys of a command, which must already count as in flight."""
        if (own := self._by_client.get(session)) is None:
            own = self._by_client[session] = _Keys()
        added_bytes = 0
        for frame in map(invalidation_of, keys):
            if frame not in own.frames:
                own.frames[frame] = None
                added_bytes += len(frame) + ENTRY_BYTES
        own.size += added_bytes
        self._size += added_bytes
        while self._size > self._bytes_max():
            self._evict(self._next_large_client())
        session.memory.add(added_bytes)

    def on_invalidated(self, session: Session, frame: bytes) -> None:
        """Forget the key of an invalidation from the engine, unless a command in flight may read it again."""
        own = self._by_client.get(session)
        if own is not None and not session.replies and frame in own.frames:
            self._remove(own, frame)

    def invalidate(self, session: Session) -> None:
        """Send the client an invalidation for each of its keys, and forget them."""
        own = self._by_client.get(session)
        self.forget(session)
        if own is not None and own.frames:
            session.push(b"".join(own.frames))

    def forget(self, session: Session) -> None:
        self._size -= self.bytes_of(session)
        self._by_client.pop(session, None)

    def _next_large_client(self) -> Session:
        """Return a client with many keys. One search finds all that have at least half of the average, and
        so half of the table together. Its cost per evicted key thus does not grow with the clients."""
        while self._large and not self.bytes_of(self._large[-1]):
            self._large.pop()
        if not self._large:
            bytes_min = self._size / (2 * len(self._by_client))
            large = [one for one, own in self._by_client.items() if own.size >= bytes_min]
            self._large = sorted(large, key=self.bytes_of)
        return self._large.pop()

    def _evict(self, session: Session) -> None:
        own = self._by_client[session]
        frames = list(islice(own.frames, min(EVICTED_KEYS_MAX, 1 + len(own.frames) // EVICTED_SHARE)))
        for frame in frames:
            self._remove(own, frame)
        session.push(b"".join(frames))

    def _remove(self, own: _Keys, frame: bytes) -> None:
        del own.frames[frame]
        own.size -= len(frame) + ENTRY_BYTES
        self._size -= len(frame) + ENTRY_BYTES
