"""An object store in memory that fails, and the worker through which a simulated node writes to it."""

import random
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.machine.process import SimProcess


class MemoryStore:
    """An `ArchiveStore` in memory."""

    def __init__(self, objects: dict[str, bytes] | None = None) -> None:
        self.objects = {} if objects is None else objects

    def names(self, folder: str) -> list[str]:
        return sorted(name for name in self.objects if name.startswith(folder))

    def names_after(self, folder: str, after: str, count: int) -> list[str]:
        return sorted(name for name in self.objects if name.startswith(folder) and name > after)[:count]

    def folders(self, folder: str) -> list[str]:
        paths = (name.removeprefix(folder).partition("/") for name in self.names(folder))
        return sorted({first for first, slash, _ in paths if slash})

    def read(self, name: str, bytes_max: int | None = None) -> bytes | None:
        return self.objects[name][:bytes_max] if name in self.objects else None

    def write(self, name: str, data: bytes) -> None:
        self.objects[name] = data

    def create(self, name: str, data: bytes) -> bool:
        is_new = name not in self.objects
        self.objects.setdefault(name, data)
        return is_new

    def touch(self, name: str) -> None:
        """Do nothing, because these objects have no age."""

    def delete(self, name: str) -> None:
        self.objects.pop(name, None)

    def delete_many(self, names: Sequence[str]) -> int:
        for name in names:
            self.delete(name)
        return len(names)


class FailingStore(MemoryStore):
    """A store whose changes fail, before or after they take effect."""

    def __init__(self, rng: random.Random) -> None:
        super().__init__()
        self.failure_percent = 0.0
        self.outages = 0  # while there is one, every change fails without effect
        self._rng = rng

    def write(self, name: str, data: bytes) -> None:
        self._change(partial(super().write, name, data))

    def create(self, name: str, data: bytes) -> bool:
        is_new = name not in self.objects
        self._change(partial(super().create, name, data))
        return is_new

    def delete(self, name: str) -> None:
        self._change(partial(super().delete, name))

    def _change(self, change: Callable[[], object]) -> None:
        fails = self.outages or self._rng.random() * 100 < self.failure_percent
        if not fails or (not self.outages and self._rng.random() < 0.5):
            change()
        if fails:
            raise AzimuthError("the store is unavailable")


class SimWorker:
    """An `ArchiveWorker` whose requests take time. A request is carried out even if its node has been paused,
    deposed or killed meanwhile, so two nodes may write to the archive at once."""

    def __init__(self, process: SimProcess, writer: ShardWriter, delay_us: Callable[[], int]) -> None:
        self._process = process
        self._writer = writer
        self._delay_us = delay_us
        self._free_us = 0  # when the last request is done

    def run[T](self, work: Callable[[ShardWriter], T], on_done: Callable[[T | Exception], None]) -> None:
        world = self._process.world
        self._free_us = max(self._free_us, world.now) + self._delay_us()
        world.at(self._free_us, partial(self._carry_out, work, on_done))

    def close(self) -> None:
        """Do nothing, because a real worker may also finish its request."""

    def _carry_out(self, work: Callable[[ShardWriter], Any], on_done: Callable[[Any], None]) -> None:
        try:
            result = work(self._writer)
        except AzimuthError as error:
            result = error
        except Exception as bug:
            self._process.sim.on_bug(self._process.id, bug)
            return
        self._process.guarded(partial(on_done, result))
