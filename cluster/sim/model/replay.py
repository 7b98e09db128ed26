"""Computes the data that a snapshot file and the effects after it give, as a reference for checkers."""

from collections import deque
from collections.abc import Callable
from typing import Any, cast

from azimuth.cluster.engine.protocol import EngineEvents
from azimuth.cluster.sim.model import snapshot as model_snapshot
from azimuth.cluster.sim.model.engine import NEWER_VERSION, ModelEngine
from azimuth.cluster.sim.model.keyspace import Keyspace
from azimuth.cluster.types import Offset


class _Ignored:
    """The events, clock and snapshot file of a model engine that only replays."""

    def __init__(self, file: bytes) -> None:
        self._file = file

    def __getattr__(self, name: str) -> Callable[..., int]:
        return lambda *arguments: 0

    def read(self, name: str) -> bytes:
        return self._file


def replayed(file: bytes, effects: bytes) -> list[list[object]]:
    """Return the rows of the data that a model engine has after loading `file`, unless that is empty, and
    applying `effects`."""
    work: deque[Callable[[], None]] = deque()
    host: Any = _Ignored(file)
    engine = ModelEngine(
        events=cast(EngineEvents, host), clock=host, defer=work.append, files=host, version=NEWER_VERSION
    )
    steps = (
        engine.boot,
        lambda: engine.feed_full(Offset(0), "base" if file else None),
        lambda: engine.feed(effects),
    )
    for step in steps:
        step()
        while work:
            work.popleft()()
    data = Keyspace(lambda members, count: members[:count])
    model_snapshot.load(data, engine.snapshot(), newer=True)
    return list(model_snapshot.rows(data))
