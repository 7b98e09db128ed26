"""Limits an engine's data by the size of its heap, which includes the free blocks between the values.

The engine compares only its data with `maxmemory`, but the operating system limits its heap. If deletions
leave blocks that are too small for new values, the heap grows although the data stay below `maxmemory`.

Rules:
1. Between two measurements, the data may grow only by what would fit even if no free block were reused.
2. While a fragmented heap grows above its soft limit, the data get a limit of their own. It falls from their
   present size to zero as the heap approaches its hard limit.
3. That limit ends when the heap shrinks or half of the data are deleted.
4. It also ends after a while without growth, because later values may fit into the free blocks. Each failed
   attempt enlarges the heap, so this stops halfway between the soft and the hard limit.
5. An explicit `maxmemory` may exceed the budget. So with one, no limit applies unless the heap is fragmented.

This module only decides. engine.py measures, and applies the result.
"""

from typing import Final

from azimuth.cluster.runtime.memory.node import HEAP_PER_DATA_BYTE, MAXMEMORY_BYTES_MIN, MB

SOFT_FRACTION: Final = 0.9  # of the hard limit
RETRY_MEASUREMENTS: Final = 100  # without growth; at least 5 s
GROWTH_BYTES_MIN: Final = MB  # smaller changes of the heap come from buffers and threads


class FragmentationLimit:
    """The limits that the heap of one engine process imposes on its data."""

    def __init__(self) -> None:
        self.data_bytes_max: int | None = None  # None: fragmentation does not reduce the capacity
        self.next_bytes_max: int | None = None  # for the data until the next measurement; None: no limit
        self._heap_bytes = 0  # the highest size that has been accounted for
        self._measurements = 0  # since the heap last grew

    def update(
        self, *, heap_bytes: int, data_bytes: int, heap_bytes_max: int, is_explicit: bool = False
    ) -> None:
        """Recompute both limits from a new measurement. `heap_bytes_max` is the heap's hard limit, and
        `is_explicit` is whether the operator has chosen `maxmemory`."""
        soft = int(heap_bytes_max * SOFT_FRACTION)
        reserve = (heap_bytes_max - max(heap_bytes, soft)) // 2
        self.next_bytes_max = data_bytes + max(max(soft - heap_bytes, 0) + reserve, GROWTH_BYTES_MIN)
        is_fragmented = heap_bytes > data_bytes * HEAP_PER_DATA_BYTE * SOFT_FRACTION
        if is_explicit and not is_fragmented:
            self.next_bytes_max = None
        before = max(self._heap_bytes, soft)
        are_data_too_large = data_bytes > soft and not (is_explicit and is_fragmented)
        if heap_bytes <= soft or are_data_too_large:
            self.data_bytes_max, self._heap_bytes = None, heap_bytes
        elif heap_bytes >= before + GROWTH_BYTES_MIN:
            self._heap_bytes, self._measurements = heap_bytes, 0
            if is_fragmented:
                # One large step halves the limit at most, so that a single large reply cannot empty a cache.
                factor = max((heap_bytes_max - heap_bytes) / max(heap_bytes_max - before, 1), 0.5)
                present = min(data_bytes, self.data_bytes_max or data_bytes)
                self.data_bytes_max = max(int(present * min(factor, 1)), MAXMEMORY_BYTES_MIN)
        elif self.data_bytes_max is not None:
            self._measurements += 1
            may_retry = self._measurements >= RETRY_MEASUREMENTS and heap_bytes < (soft + heap_bytes_max) // 2
            if may_retry or _has_room_again(data_bytes, self.data_bytes_max):
                self.data_bytes_max = None


def _has_room_again(data_bytes: int, data_bytes_max: int) -> bool:
    """Return whether half of the data have been deleted. The engine's own memory cannot be deleted."""
    own_bytes = MAXMEMORY_BYTES_MIN * 3 // 4
    return data_bytes - own_bytes < (data_bytes_max - own_bytes) // 2
