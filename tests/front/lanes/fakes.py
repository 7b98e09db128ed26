"""A lane with a fake engine, gate and receiver."""

from collections.abc import Callable
from typing import Any

from azimuth.cluster.front.lanes.lane import (
    ClientLane,
)
from azimuth.cluster.types import Offset


class FakeEngine:
    def __init__(self) -> None:
        self.sent = b""
        self.closed = False

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> FakeEngine:
        return self

    def write(self, data: bytes) -> None:
        self.sent += data

    def close(self) -> None:
        self.closed = True


class FakeGate:
    def __init__(self) -> None:
        self.committed = Offset(0)
        self.tapped = Offset(1_000)
        self.clean: set[bytes] = set()
        self.parked: list[tuple[Offset, Callable[[], None]]] = []

    def shows_committed(self, key: bytes, offset: Offset) -> bool:
        return key in self.clean

    def submit(self, offset: Offset, deliver: Callable[[], None], size: int = 0) -> None:
        self.parked.append((offset, deliver))


class Receiver:
    def __init__(self) -> None:
        self.data = b""
        self.count = 0

    def deliver(self, data: bytes, count: int) -> None:
        self.data += data
        self.count += count


def make(
    gate: FakeGate | None, soon: list[Callable[[], None]] | None = None, **options: Any
) -> tuple[ClientLane, FakeEngine, list[Offset]]:
    """Create a lane with a fake engine. `soon` collects the callbacks for the next event loop iteration."""
    engine = FakeEngine()
    boundaries: list[Offset] = []
    soon = [] if soon is None else soon
    lane = ClientLane(
        engine=engine,  # type: ignore[arg-type]  # only open_lane is used
        protocol=2,
        gate=gate,
        on_boundary=boundaries.append,
        on_lost=lambda: None,
        call_soon=soon.append,
        **options,
    )
    return lane, engine, boundaries


ROLE_100 = b"*3\r\n$6\r\nmaster\r\n:100\r\n*1\r\n*3\r\n$0\r\n\r\n$1\r\n0\r\n$2\r\n90\r\n"
