"""The model engine as a separate simulated process, whose streams are delayed and split."""

import random
from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Protocol

from azimuth.cluster.engine.protocol import EngineEvents, Lane
from azimuth.cluster.sim.kernel.clock import WallClock
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process_files import ProcessFiles
from azimuth.cluster.sim.model.engine import Feed, ModelEngine
from azimuth.cluster.sim.model.lane import ModelLane
from azimuth.cluster.sim.model.replies import Reply
from azimuth.cluster.types import Offset


class Parent(Protocol):
    """The interface that a simulated engine needs from its parent node process, mainly for scheduling
    callbacks."""

    sim: Environment
    rng: random.Random

    def after(self, delay_us: int, callback: Callable[[], object]) -> None: ...
    def engine_defer(self, callback: Callable[[], object]) -> None: ...
    def boot_engine(self, delay_us: int) -> None: ...
    def occupy_engine(self, duration_us: int) -> None: ...
    def point(self, name: str) -> None: ...
    def on_applied(self, offset: Offset) -> None: ...


class Pipe:
    """A byte stream between a node and its engine that delivers data in random pieces with random delays."""

    def __init__(self, process: Parent, deliver: Callable[[bytes], None]) -> None:
        self._process = process
        self._read_us = process.sim.config.engine_read_us
        self._deliver = deliver
        self._unread = b""

    def write(self, data: bytes) -> None:
        if data and not self._unread:
            self._read_later()
        self._unread += data

    def _read_later(self) -> None:
        process = self._process
        process.after(process.rng.randrange(self._read_us), partial(process.engine_defer, self._read))

    def _read(self) -> None:
        size = self._process.rng.randint(1, len(self._unread))
        piece, self._unread = self._unread[:size], self._unread[size:]
        if self._unread:
            self._read_later()
        self._deliver(piece)


class _OrderedLane:
    """A connection whose close reaches the engine in order with the node's writes on all connections, as on
    sockets. So the engine executes what was written before, and may still serve a blocked pop."""

    def __init__(
        self,
        open_lane: Callable[[Callable[[bytes], None], Callable[[], None]], Lane],
        later: Callable[[Callable[[], None]], None],
        on_data: Callable[[bytes], None],
        on_closed: Callable[[], None],
    ) -> None:
        self._later = later
        self._on_data, self._on_closed = on_data, on_closed
        self._is_open = True
        self._lane = open_lane(self._receive, self._end)

    def write(self, data: bytes) -> None:
        if self._is_open:
            self._lane.write(data)

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self._later(self._lane.close)

    def _receive(self, data: bytes) -> None:
        if self._is_open:
            self._on_data(data)

    def _end(self) -> None:
        if self._is_open:
            self._on_closed()


def _keys_of_work(argv: Sequence[bytes], reply: Reply) -> int:
    """Return how many keys a command of a background job has processed, or 0 for any other command."""
    match argv[0], reply:
        case b"SCAN", [_, list(keys)]:
            return max(1, len(keys))
        case b"UNLINK", int(deleted):
            return deleted
        case _:
            return int(argv[0] in (b"DUMP", b"RESTORE", b"FUNCTION"))


class SimEngine(ModelEngine):
    """The in-memory model of Valkey, run as a child process of a simulated node.

    Its replication streams can be delayed and split. A fault can kill the node just as it promotes the
    engine, demotes it, or sends it replicated commands.
    """

    def __init__(
        self, process: Parent, events: EngineEvents, clock: WallClock, files: ProcessFiles, version: str
    ) -> None:
        super().__init__(
            events=events,
            clock=clock,
            defer=process.engine_defer,
            rng=random.Random(process.rng.random()),
            files=files,
            version=version,
        )
        self._process = process
        self.has_functions = process.sim.config.functions
        self._job_key_us = process.sim.config.job_key_us
        self._late: deque[tuple[object, bytes]] = deque()  # delayed data, each with its feed connection
        # The other subjects can only handle whole commands.
        self._in_pieces = process.sim.config.engine_read_us > 0 and process.sim.is_azimuth
        self._feed_pipe: tuple[object, Pipe] | None = None  # with the feed connection it belongs to
        self._tap_pipe: tuple[int, Pipe] | None = None  # with the value of `_role_changes` it belongs to

    @property
    def service(self) -> tuple[int, int]:
        """A value that changes whenever the engine restarts or changes its role."""
        return self._incarnation, self._role_changes

    def open_lane(self, on_data: Callable[[bytes], None], on_closed: Callable[[], None]) -> Lane:
        if not self._process.sim.is_azimuth:
            return super().open_lane(on_data, on_closed)
        return _OrderedLane(super().open_lane, self.later, on_data, on_closed)

    def boot(self) -> None:
        self._process.boot_engine(self._process.sim.config.engine_boot_us)
        super().boot()

    def execute(self, lane: ModelLane, argv: list[bytes]) -> Reply:
        reply = super().execute(lane, argv)
        if self._job_key_us and (keys := _keys_of_work(argv, reply)):
            self._process.occupy_engine(keys * self._job_key_us)
        return reply

    def promote(self) -> None:
        self._process.point("promote")
        super().promote()

    def demote(self) -> None:
        self._process.point("demote")
        super().demote()

    def fork(self, on_forked: Callable[[Offset, bytes], None]) -> None:
        """Call `on_forked` with the offset and the content of a snapshot file, in the engine's next turn."""

        def copy() -> None:
            data = self.snapshot()
            if self.is_primary:
                self._stream_database = None  # Valkey repeats SELECT after a fork for a replica
            on_forked(self._offset, data)

        self._when_offset_known(copy)

    def feed(self, data: bytes | memoryview) -> None:
        self._process.point("feed")
        lag_us = self._process.sim.config.engine_lag_us
        if lag_us:
            self._late.append((self._feed, bytes(data)))
            self._process.after(lag_us, self._take_late)
        else:
            super().feed(data)

    def _take_late(self) -> None:
        feed, data = self._late.popleft()
        if feed is self._feed:
            super().feed(data)

    def _apply(self, feed: Feed, data: bytes) -> None:
        if not self._in_pieces:
            self._apply_piece(self._incarnation, feed, data)
            return
        if self._feed_pipe is None or self._feed_pipe[0] is not feed:
            self._feed_pipe = feed, Pipe(self._process, partial(self._apply_piece, self._incarnation, feed))
        self._feed_pipe[1].write(data)

    def _apply_piece(self, incarnation: int, feed: Feed, piece: bytes) -> None:
        if incarnation == self._incarnation:
            super()._apply(feed, piece)
            if self._feed is feed:
                self._process.on_applied(self._offset)

    def _write_tap(self, stream: bytes) -> None:
        if not self._in_pieces:
            super()._write_tap(stream)
            return
        service = self._role_changes
        if self._tap_pipe is None or self._tap_pipe[0] != service:
            self._tap_pipe = (
                service,
                Pipe(self._process, partial(self._deliver_effects, self._incarnation, service)),
            )
        self._tap_pipe[1].write(stream)

    def _deliver_effects(self, incarnation: int, service: int, piece: bytes) -> None:
        if (incarnation, service) == (self._incarnation, self._role_changes):
            self.events.on_effects(piece)


class SnapshotEngine(SimEngine):
    """The temporary engine that builds a snapshot. It is a process of its own, so its startup time does not
    delay the engine that serves."""

    def boot(self) -> None:
        ModelEngine.boot(self)

    def _on_started(self) -> None:
        started = partial(self._unless_ended, self._incarnation, super()._on_started)
        self._process.after(self._process.sim.config.engine_boot_us, started)
