"""Computes the data that a snapshot file and the effects after it give, as a reference for checkers."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, cast

import hiredis

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.engine import NEWER_VERSION, ModelEngine
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import Offset


class _Ignored:
    """The events, clock and snapshot file of a model engine that only replays."""

    def __init__(self, file: bytes) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Callable[..., int]:
        return lambda *arguments: 0

    def read(self, name: str) -> bytes:
        return self._file


class Replayer:
    """A model engine that loads `file`, unless that is empty, and applies effects when its data are
    needed."""

    def __init__(self, file: bytes = b"") -> None:
        self._work: deque[Callable[[], None]] = deque()
        self._effects = bytearray()
        host: Any = _Ignored(file)
        self._engine = ModelEngine(
            events=cast(EngineEvents, host),
            clock=host,
            defer=self._work.append,
            files=host,
            version=NEWER_VERSION,
        )
        self._run(self._engine.boot)
        self._run(lambda: self._engine.feed_full(Offset(0), "base" if file else None))

    def _run(self, step: Callable[[], None]) -> None:
        step()
        while self._work:
            self._work.popleft()()

    def add(self, effects: bytes) -> None:
        self._effects += effects

    def rows(self) -> list[list[object]]:
        """Return the rows of a snapshot after all effects so far."""
        self._run(lambda: self._engine.feed(bytes(self._effects)))
        self._effects.clear()
        data = Keyspace(lambda members, count: members[:count])
        model_snapshot.load(data, self._engine.snapshot(), newer=True)
        return list(model_snapshot.rows(data))


class StandaloneEngine(Replayer):
    """A model engine that is a primary without a node, and answers its clients at once."""

    def __init__(self) -> None:
        super().__init__()
        self._run(self._engine.promote)

    def connect(self) -> Callable[[Sequence[Sequence[bytes]]], list[Any]]:
        """Open a connection, and return a function that sends a pipeline on it and returns the replies."""
        reader = hiredis.Reader()
        lane = self._engine.open_lane(reader.feed, lambda: None)

        def call(commands: Sequence[Sequence[bytes]]) -> list[Any]:
            self._run(lambda: lane.write(b"".join(pack(list(words)) for words in commands)))
            return [reader.gets() for _ in commands]

        return call


def replayed(file: bytes, effects: bytes) -> list[list[object]]:
    """Return the rows of the data that a model engine has after loading `file`, unless that is empty, and
    applying `effects`."""
    replayer = Replayer(file)
    replayer.add(effects)
    return replayer.rows()
