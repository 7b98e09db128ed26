"""The input of an RDB parser that is fed with chunks.

Parsers are generators. One that needs more input yields None, and is resumed after the next chunk. The buffer
keeps only the bytes that have not been parsed yet.
"""

from collections.abc import Callable, Generator, Iterator
from typing import Final

from azimuth.cluster.rdb.encoding import Incomplete, RdbError, Skip, crc64, within

type Reading[T] = Generator[None, None, T]
RUN_BYTES: Final = 64 << 10  # `runs` and `chunks` yield about this much at a time


class Buffer:
    """Unparsed input. A parser may also read `data` directly, from position `at`, and then advance `at`."""

    def __init__(self, item_bytes_max: int | None = None) -> None:
        """`item_bytes_max` limits the size of an item that must be in memory as a whole."""
        self.data = b""
        self.at = 0
        self._item_bytes_max = item_bytes_max
        self._chunks: list[bytes] = []  # received, but not yet joined to `data`
        self._missing = 0  # bytes that must still arrive before parsing can continue
        self._dropped_crc = self._dropped_bytes = 0

    @property
    def position(self) -> int:
        """The number of parsed bytes."""
        return self._dropped_bytes + self.at

    def feed(self, chunk: bytes) -> bool:
        """Add `chunk` to the input, and return whether the parser should be resumed."""
        self._chunks.append(chunk)
        self._missing -= len(chunk)
        if self._missing > 0:
            return False
        self._dropped_crc, self._dropped_bytes = self.crc(), self.position
        self.data, self.at = b"".join([self.data[self.at :], *self._chunks]), 0
        self._chunks, self._missing = [], 0
        return True

    def crc(self) -> int:
        """Return the CRC-64 of all parsed bytes."""
        return crc64(memoryview(self.data)[: self.at], self._dropped_crc)

    def read[T](self, parse: Callable[[bytes, int], tuple[T, int]]) -> Reading[T]:
        """Parse one item with `parse` and return it."""
        while True:
            try:
                item, self.at = parse(self.data, self.at)
                return item
            except IndexError as error:
                self._expect(error)
            yield None

    def raw(self, skip: Skip) -> Reading[bytes]:
        """Return the undecoded bytes of one item."""

        def parse(data: bytes, at: int) -> tuple[bytes, int]:
            end = within(data, skip(data, at))
            return data[at:end], end

        return self.read(parse)

    def runs(self, count: int, skip: Skip) -> Iterator[bytes | None]:
        """Yield the undecoded bytes of `count` items, several whole items at a time."""
        while count:
            data, begin = self.data, self.at
            at, size, limit = begin, len(data), begin + RUN_BYTES
            try:
                while count and at < limit:
                    if (end := skip(data, at)) > size:
                        raise Incomplete(end)
                    at, count = end, count - 1
            except IndexError as error:
                if at == begin:
                    self._expect(error)
            self.at = at
            yield data[begin:at] or None

    def chunks(self, size: int) -> Iterator[bytes | None]:
        """Yield the next `size` bytes as they arrive."""
        while size:
            chunk = self.data[self.at : self.at + min(size, RUN_BYTES)]
            self.at, size = self.at + len(chunk), size - len(chunk)
            yield chunk or None

    def _expect(self, error: IndexError) -> None:
        """Note how much input the incomplete item needs, so that a long one is not joined again and again."""
        needed = error.needed if isinstance(error, Incomplete) else len(self.data) + 1
        if self._item_bytes_max is not None and needed - self.at > self._item_bytes_max:
            raise RdbError(f"an element is larger than {self._item_bytes_max} bytes")
        self._missing = needed - len(self.data)
