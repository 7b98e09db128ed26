"""The texts of the Lua scripts that clients have sent to a shard, kept outside the engine.

An engine forgets its scripts when it restarts, and does not replicate them. But clients send a text once per
connection and then use EVALSHA, also inside MULTI. So each node keeps the texts, the members of a shard
exchange them (node/script_replication.py), and the engine gets one when it is needed
(front/session/script_loader.py).

1. Each script and each SCRIPT FLUSH has a timestamp, greater than all that the node has seen. A flush removes
   the scripts that are not newer, in whichever order the two arrive.
2. Memory is bounded: each of two pools evicts its oldest scripts. As in Valkey, EVAL never evicts a script of
   SCRIPT LOAD. A peer cannot bring an evicted script back, so the exchange ends.
3. A pool takes at most a quarter of the budget for the memory of clients, or one script.
"""

import hashlib
from collections.abc import Callable
from itertools import takewhile
from typing import Final, NamedTuple

from azimuth.cluster.front.clients.memory_meter import CLIENT_MEMORY_BYTES_MAX
from azimuth.cluster.types import Subscribers

POOL_BYTES_MAX: Final = 32 << 20
BUDGET_SHARE: Final = 4  # a pool gets at most 1/4 of the budget
LOADED_MAX: Final = 8192
EVALUATED_MAX: Final = 1024  # Valkey keeps 500, and a script that is in use stays in the newer half
_RECHECK_BYTES: Final = POOL_BYTES_MAX // 4


class Script(NamedTuple):
    timestamp: int
    is_loaded: bool  # by SCRIPT LOAD; otherwise it came with EVAL
    text: bytes


class _Entry(NamedTuple):
    position: int  # orders the changes of this cache
    script: Script
    weight: int  # its part of `POOL_BYTES_MAX`


class _Pool:
    """A size-limited collection of Lua scripts by digest, which evicts the oldest script first."""

    def __init__(self, count_max: int) -> None:
        self.entries: dict[bytes, _Entry] = {}
        self.evicted_up_to = 0  # a timestamp
        self.text_bytes = 0
        self._weight_min = POOL_BYTES_MAX // count_max
        self._weight = 0

    def weight_of(self, script: Script, bytes_max: int) -> int:
        """Return the weight with which a full pool has at most `bytes_max` bytes, or only `script`."""
        return min(max(len(script.text) * POOL_BYTES_MAX // bytes_max, self._weight_min), POOL_BYTES_MAX)

    def add(self, digest: bytes, entry: _Entry) -> None:
        self.entries[digest] = entry
        self._weight += entry.weight
        self.text_bytes += len(entry.script.text)
        while self._weight > POOL_BYTES_MAX:
            oldest = next(iter(self.entries))
            self.evicted_up_to = max(self.evicted_up_to, self.entries[oldest].script.timestamp)
            self.remove(oldest)

    def remove(self, digest: bytes) -> None:
        if (entry := self.entries.pop(digest, None)) is not None:
            self._weight -= entry.weight
            self.text_bytes -= len(entry.script.text)


class ScriptCache:
    def __init__(
        self, wall_us: Callable[[], int], budget_bytes: Callable[[], int] = lambda: CLIENT_MEMORY_BYTES_MAX
    ) -> None:
        """Create an empty cache. `wall_us` returns the Unix time for the timestamps of changes, and
        `budget_bytes` the budget for the memory of clients."""
        self._budget_bytes = budget_bytes
        self.flushed = 0  # the timestamp of the last SCRIPT FLUSH
        self.position = 0  # of the last change; it grows by the weight of each script
        self._wall_us = wall_us
        self.on_local_change = Subscribers[[]]()
        # Notified when scripts in use must pass through this cache again: to be stored after a flush, or
        # to be marked as used before they are evicted. The native path runs known scripts without the cache.
        self.on_outdated = Subscribers[[]]()
        self._loaded, self._evaluated = _Pool(LOADED_MAX), _Pool(EVALUATED_MAX)
        self._newest = 0  # the greatest timestamp seen
        self._flush_begun = 0

    def __len__(self) -> int:
        return len(self._loaded.entries) + len(self._evaluated.entries)

    def text_bytes(self) -> int:
        """Return the size of all cached scripts."""
        return self._loaded.text_bytes + self._evaluated.text_bytes

    def find(self, digest: bytes) -> Script | None:
        entry = self._entry(digest)
        return None if entry is None else entry.script

    def texts(self) -> list[bytes]:
        """Return the texts of all cached scripts."""
        pools = self._loaded, self._evaluated
        return [entry.script.text for pool in pools for entry in pool.entries.values()]

    def add(self, text: bytes, *, is_loaded: bool) -> None:
        """Store a script that this node is sending to its engine."""
        digest = digest_of(text)
        known = self.find(digest)
        if known is None or is_loaded > known.is_loaded or known.timestamp <= self._flush_begun:
            self._store_local(digest, Script(self._next_timestamp(), is_loaded, text))
        else:
            self.mark_used(digest)

    def add_forwarded(self, text: bytes, *, is_loaded: bool) -> None:
        """Cache a Lua script that this node is forwarding to the leader.

        The script then survives even if the leader fails before replicating it. A SCRIPT FLUSH removes only
        scripts that are not newer than the flush. So the script gets a low timestamp instead of the current
        time, and the leader's next flush is certain to remove it.
        """
        digest, pool = digest_of(text), self._pool(is_loaded)
        if self.find(digest) is None:
            timestamp = max(self._newest, self.flushed + 1, pool.evicted_up_to + 1)
            self._store_local(digest, Script(timestamp, is_loaded, text))

    def mark_used(self, digest: bytes) -> None:
        """Record that a script was used, so that no member of the shard evicts it from its cache soon."""
        entry = self._entry(digest)
        if entry is not None and self.position - entry.position > POOL_BYTES_MAX // 2:
            self._store_local(digest, entry.script._replace(timestamp=self._next_timestamp()))

    def begin_flush(self) -> int:
        """Return a new timestamp for a SCRIPT FLUSH that is being sent to the engine. Scripts that are cached
        afterwards get newer timestamps, so they survive that flush."""
        self._flush_begun = self._next_timestamp()
        self.on_outdated.notify()
        return self._flush_begun

    def flush(self, timestamp: int) -> None:
        """Apply a SCRIPT FLUSH to the cache: remove all scripts with a timestamp up to and including
        `timestamp`."""
        if timestamp <= self.flushed:
            return
        self.flushed, self._newest = timestamp, max(self._newest, timestamp)
        for pool in (self._loaded, self._evaluated):
            for digest in [key for key, entry in pool.entries.items() if entry.script.timestamp <= timestamp]:
                pool.remove(digest)
        self.on_outdated.notify()
        self.on_local_change.notify()

    def merge(self, script: Script) -> None:
        """Cache a Lua script received from another member of the shard.

        * If the script is already cached, the entry is updated when `script` is newer. It is also updated
          when only `script` came from SCRIPT LOAD.
        * Otherwise the script is added, unless it is old enough to have been flushed or evicted here. This
          keeps other members from bringing removed scripts back.
        """
        digest = digest_of(script.text)
        known = self.find(digest)
        if known is None:
            if script.timestamp > max(self.flushed, self._pool(script.is_loaded).evicted_up_to):
                self._store(digest, script)
        elif script.timestamp > known.timestamp or script.is_loaded > known.is_loaded:
            self._store(digest, script._replace(timestamp=max(script.timestamp, known.timestamp)))

    def changes_after(self, position: int, bytes_max: int) -> tuple[list[Script], int]:
        """Return the next batch of newly cached scripts, for replication to other members of the shard.

        `position` is a cursor into this cache's history of changes. The batch holds about `bytes_max` bytes
        at most. Also returns the cursor for the next call.
        """
        entries = [
            entry
            for pool in (self._loaded, self._evaluated)
            for entry in takewhile(lambda each: each.position > position, reversed(pool.entries.values()))
        ]
        scripts: list[Script] = []
        size = 0
        for entry in sorted(entries):
            scripts.append(entry.script)
            size += max(len(entry.script.text), 1024)
            if size >= bytes_max:
                return scripts, entry.position
        return scripts, self.position

    def _entry(self, digest: bytes) -> _Entry | None:
        return self._loaded.entries.get(digest) or self._evaluated.entries.get(digest)

    def _pool(self, is_loaded: bool) -> _Pool:
        return self._loaded if is_loaded else self._evaluated

    def _next_timestamp(self) -> int:
        self._newest = max(self._newest + 1, self._wall_us())
        return self._newest

    def _store_local(self, digest: bytes, script: Script) -> None:
        self._store(digest, script)
        self.on_local_change.notify()

    def _store(self, digest: bytes, script: Script) -> None:
        if len(script.text) > POOL_BYTES_MAX:
            return
        script = script._replace(is_loaded=script.is_loaded or digest in self._loaded.entries)
        self._loaded.remove(digest)
        self._evaluated.remove(digest)
        pool = self._pool(script.is_loaded)
        weight = pool.weight_of(script, min(POOL_BYTES_MAX, self._budget_bytes() // BUDGET_SHARE))
        before, self.position = self.position, self.position + weight
        if before // _RECHECK_BYTES != self.position // _RECHECK_BYTES:
            self.on_outdated.notify()
        self._newest = max(self._newest, script.timestamp)
        pool.add(digest, _Entry(self.position, script, weight))


def digest_of(text: bytes) -> bytes:
    """Return the SHA-1 digest by which EVALSHA refers to a script."""
    return hashlib.sha1(text, usedforsecurity=False).hexdigest().encode()
