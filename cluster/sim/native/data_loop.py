"""The real data loop (cluster/native/c/thread.c) in a simulated process.

Each turn of the data thread and of the disk thread is a simulation event, after a random delay. A turn holds
the lock throughout, so these events and Python's are interleaved as on a real node. Python learns of C's
progress only when it would in production, so the checkers read C's indexes themselves.
"""

import random
from collections.abc import Callable
from functools import partial

from azimuth.cluster.front.native.io import Dialed
from azimuth.cluster.front.native.path import NativePath, NativePathHost
from azimuth.cluster.native.inline_core import InlineCore, MemorySocket
from azimuth.cluster.native.inline_io import InlineIo
from azimuth.cluster.node import Node
from azimuth.cluster.node.native_handoff import enable_handoff
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.machine.process_engine import SimEngine
from azimuth.cluster.sim.native.disk_thread import SimDiskThread
from azimuth.cluster.sim.native.forwarding import SimDial
from azimuth.cluster.sim.native.peer_links import OnMessage, SimPeerLinks
from azimuth.cluster.types import Index, NodeId, Offset


class DataLoop(InlineIo):
    """The data thread of a simulated node or router."""

    def __init__(self, process: SimProcess, command_bytes_max: int) -> None:
        self._process = process
        self._rng = random.Random(process.rng.getrandbits(64))
        split_percent = process.sim.config.split_percent
        wall_us = process.machine.clock.wall_us
        core = InlineCore(command_bytes_max, process.now_us, self._rng, split_percent, wall_us)
        super().__init__(core, process)
        self._reported = 0, 0  # the stable index and the commit index that the checkers know

    def dial(self, node: NodeId, request: bytes, on_done: Callable[[Dialed | None], None]) -> None:
        SimDial(self._process, self.core, node, request, on_done)

    def make_native_path(self, host: NativePathHost) -> NativePath:
        return NativePath(self, host)

    def schedule_turn(self, turn: Callable[[], None]) -> None:
        self._process.after_thread_wakes(turn)

    def enable_handoff(self, node: Node, engine: SimEngine, deliver: OnMessage) -> SimPeerLinks:
        """Let `node` hand its log off, and return the links through which its peers' messages must pass.
        `deliver` passes one to the Python node."""
        process = self._process
        assert process.wal is not None
        links, tap = SimPeerLinks(process, self.core, deliver), _Tap(process, self.core, engine, node)
        enable_handoff(node, process.wal, links, lambda: tap)
        node.on_effects = tap.receive  # type: ignore[method-assign]  # as if the engine wrote to a socket
        self.after_turn.add(partial(self._report_progress, SimDiskThread(process, self.core, self._rng)))
        return links

    def _report_progress(self, disk_thread: SimDiskThread) -> None:
        """Show the checkers what C has made durable and committed, before a reply or a message reveals it."""
        self._process.sim.has_run_data_loop = True
        _, stable, committed = self.core.log_indexes
        if (stable, committed) != self._reported:
            self._reported = stable, committed
            disk_thread.report_durable(stable)
            self._process.watcher.on_native_commit(self._process, Index(committed))


class _Tap:
    """The connection on which a node receives its engine's effects (`Tap`)."""

    offset = Offset(0)  # only a real tap acknowledges its offset

    def __init__(self, process: SimProcess, core: InlineCore, engine: SimEngine, node: Node) -> None:
        self._process, self._core, self._engine = process, core, engine
        self._on_effects = node.on_effects
        self._socket: MemorySocket | None = None
        self._unread = b""  # that C has left for Python
        self._service = engine.service  # to which the unread effects belong

    def hand_off(self) -> int | None:
        if self._unread:
            return None
        self._socket, self._service = self._core.open_socket(_unexpected, _unexpected), self._engine.service
        return self._socket.descriptor

    def resume(self, offset: Offset) -> None:
        socket, self._socket = self._socket, None
        assert socket is not None, "the tap is handed off"
        self._unread = socket.withdraw()
        if self._unread:
            self._process.call_soon(self._pass_unread)

    def receive(self, data: bytes) -> None:
        if self._socket is not None:
            self._socket.put(data)
        else:
            self._pass_unread()
            self._on_effects(data)

    def _pass_unread(self) -> None:
        unread, self._unread = self._unread, b""
        if unread and self._service == self._engine.service:
            self._on_effects(unread)


def _unexpected(data: bytes = b"") -> None:
    raise AssertionError("C has written to the tap, or closed it")
