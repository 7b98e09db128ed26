"""Keeps a new copy of a source outside the engine until it is complete, so that the old data stay usable."""

import hashlib
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from functools import partial

from azimuth.cluster.migration.link import CopyCommand, SpoolFile

_BUCKET_BYTES, _DIGEST_BYTES = 2, 12


class SpoolFailed(Exception):
    """The copy cannot be written to the disk, or read from it."""


class Spool:
    """The batches of one copy, and the set of their keys. The methods that wait are generators, and raise
    SpoolFailed."""

    def __init__(self, file: SpoolFile, wake: Callable[[], None], expect_work: Callable[[int], None]) -> None:
        """Begin an empty copy. `expect_work` gets the size of a command before that is encoded or decoded,
        which delays the node's heartbeats even in another thread."""
        self.batches = 0
        self.close = file.close
        self._file = file
        self._wake = wake
        self._expect_work = expect_work
        self._costs = list[int]()  # of each batch's last command, which alone can be large
        # A set of the keys themselves could take as much memory as the data.
        self._digests = defaultdict[bytes, bytearray](bytearray)

    def has_key(self, database: int, key: bytes) -> bool:
        bucket, digest = _digest(database, key)
        return digest in self._digests.get(bucket, b"")

    def append(self, commands: Sequence[CopyCommand]) -> Generator[None]:
        for database, key in dict.fromkeys((command.database, command.key) for command in commands):
            bucket, digest = _digest(database, key)
            self._digests[bucket] += digest
        start: Callable[[Callable[[OSError | None], None]], None] = partial(self._file.append, commands)
        self._costs.append(commands[-1].cost)
        self._expect_work(self._costs[-1])
        yield from self._wait(start)
        self.batches += 1

    def read(self, number: int) -> Generator[None, None, Sequence[CopyCommand]]:
        self._expect_work(self._costs[number])
        commands: Sequence[CopyCommand] = yield from self._wait(partial(self._file.read, number))
        self._expect_work(self._costs[number])  # for the caller, because the disk may have been slow
        return commands

    def _wait[T](self, start: Callable[[Callable[[T | OSError], None]], None]) -> Generator[None, None, T]:
        results: list[T | OSError] = []

        def on_done(result: T | OSError) -> None:
            results.append(result)
            self._wake()

        start(on_done)
        while not results:
            yield
        if isinstance(result := results[0], OSError):
            raise SpoolFailed(result.strerror)
        return result


def _digest(database: int, key: bytes) -> tuple[bytes, bytes]:
    digest = hashlib.blake2b(b"%d %b" % (database, key), digest_size=_DIGEST_BYTES).digest()
    return digest[:_BUCKET_BYTES], digest[_BUCKET_BYTES:]
