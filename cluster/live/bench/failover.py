"""P6, the write gap that a client sees: how long no write is acknowledged when the primary fails or changes.

One client sends sequential SETs on a raw socket. It follows MOVED, tries the next node after any other error
or a lost connection, and pauses 2 ms between attempts to leave CPU time for the election. The gap is the
longest time between two consecutive acknowledgements.
"""

import re
import socket
import threading
import time
from collections.abc import Callable, Sequence
from statistics import median

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.live.bench.azimuth import OurCluster, our_cluster
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.results import Result
from azimuth.cluster.live.bench.run import Run
from azimuth.cluster.live.bench.targets import wait_until
from azimuth.cluster.live.bench.workloads import encode
from azimuth.cluster.live.harness.result import percentile
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.types import NodeId

TRY_PAUSE_S = 0.002
REPLY_TIMEOUT_S = 1.0
_MOVED = re.compile(rb"-MOVED \d+ ([^:\s]*):(\d+)")


class GapProbe:
    """A client that measures how long writes are unavailable during a failover. It writes continuously in its
    own thread and records the time of each acknowledgement."""

    def __init__(self, nodes: Sequence[NodeSpec], first: NodeSpec) -> None:
        self._addresses = [(node.host, node.port) for node in nodes]
        self._at = (first.host, first.port)
        self._socket: socket.socket | None = None
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._write_on, daemon=True)
        self._count = 0
        self.acked_ns: list[int] = []

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()
        self._thread.join()

    def wait_acked_after(self, moment_ns: int, timeout_s: float = 30.0) -> None:
        """Wait until a write is acknowledged after the given monotonic time. Raises BenchError on timeout."""
        waiter = Waiter(timeout_s, poll_s=0.005, error=BenchError, clock=time)
        waiter.until(lambda: self.acked_ns and self.acked_ns[-1] > moment_ns, "an acknowledged write")

    def longest_gap_ms(self, since_ns: int) -> float:
        """Return the longest time between two consecutive acknowledged writes, in ms. Only intervals that
        ended after `since_ns` count."""
        times = self.acked_ns
        later = [i for i in range(1, len(times)) if times[i] > since_ns]
        if not later:
            raise BenchError("no write was acknowledged after the fault")
        return max(times[i] - times[i - 1] for i in later) / 1e6

    def _write_on(self) -> None:
        while not self._stopped.is_set():
            try:
                good = self._write_once()
            except OSError:
                self._drop()
                self._next_node()
                good = False
            if not good:
                self._stopped.wait(TRY_PAUSE_S)
        self._drop()

    def _write_once(self) -> bool:
        if self._socket is None:
            self._socket = socket.create_connection(self._at, timeout=REPLY_TIMEOUT_S)
            self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self._count += 1
        self._socket.sendall(encode(b"SET", b"gap", b"%d" % self._count))
        reply = self._read_line(self._socket)
        if reply == b"+OK":
            self.acked_ns.append(time.monotonic_ns())
            return True
        moved = _MOVED.match(reply)
        if moved is not None:
            self._drop()
            self._at = (moved[1].decode() or self._at[0], int(moved[2]))
        else:
            self._drop()
            self._next_node()
        return False

    def _read_line(self, connection: socket.socket) -> bytes:
        data = b""
        while not data.endswith(b"\r\n"):
            piece = connection.recv(4096)
            if not piece:
                raise ConnectionError("closed")
            data += piece
        return data[:-2]

    def _next_node(self) -> None:
        place = self._addresses.index(self._at) if self._at in self._addresses else -1
        self._at = self._addresses[(place + 1) % len(self._addresses)]

    def _drop(self) -> None:
        if self._socket is not None:
            self._socket.close()
            self._socket = None


def p6_failover(run: Run) -> list[Result]:
    """Benchmark how long writes are unavailable during a failover.

    The benchmark first kills the primary's AZ several times. It then performs the same number of planned
    failovers.
    """
    killed, planned = [], []
    kills = run.settings.kills
    with our_cluster(shards=1) as ours:
        for number in range(kills):
            run.say(f"failover: kill {number + 1} of {kills}")
            killed.append(gap_of(ours, lambda primary: kill_and_start(ours, primary)))
        for number in range(kills):
            run.say(f"failover: planned failover {number + 1} of {kills}")
            planned.append(gap_of(ours, lambda primary: hand_over(ours, primary)))
    times = f"{kills} times"
    each = ", ".join(f"{gap:.0f}" for gap in killed)
    return [
        Result(
            "P6",
            f"write gap, primary's AZ killed {times}: p50",
            median(killed),
            "ms",
            400,
            False,
            note=f"ms: {each}",
        ),
        Result(
            "P6.p99",
            f"write gap, primary's AZ killed {times}: p99",
            percentile(sorted(killed), 99) or 0.0,
            "ms",
            1000,
            False,
        ),
        Result("P6.planned", f"write gap, planned failover {times}: p50", median(planned), "ms", 50, False),
        Result(
            "P6.planned.p99",
            f"write gap, planned failover {times}: p99",
            percentile(sorted(planned), 99) or 0.0,
            "ms",
            100,
            False,
        ),
    ]


def gap_of(ours: OurCluster, fault: Callable[[NodeId], Callable[[], None]]) -> float:
    """Force a failover while a client writes, and return the longest time between two acknowledged writes, in
    ms.

    `fault` is called with the primary's id and must cause the failover. It returns an undo function, which is
    called after the measurement.
    """
    ours.wait_caught_up()
    primary = ours.primary()
    probe = GapProbe([node for node in ours.launcher.topology.nodes if not node.journal_only], primary)
    probe.start()
    try:
        probe.wait_acked_after(0)
        moment_ns = probe.acked_ns[-1]
        undo = fault(primary.id)
        wait_other_primary(ours, primary.id)
        probe.wait_acked_after(time.monotonic_ns())
    finally:
        probe.stop()
    gap = probe.longest_gap_ms(moment_ns)
    undo()
    return gap


def kill_and_start(ours: OurCluster, primary: NodeId) -> Callable[[], None]:
    nodes = ours.launcher.nodes_of_az(ours.launcher.node(primary).az)
    ours.launcher.kill(nodes)

    def undo() -> None:
        ours.launcher.start(nodes)
        ours.launcher.wait_serving(nodes)

    return undo


def hand_over(ours: OurCluster, primary: NodeId) -> Callable[[], None]:
    reply = ours.admin.transfer(primary)
    if not reply.accepted:
        raise BenchError(f"planned failover refused: {reply.reason}")
    return lambda: None


def wait_other_primary(ours: OurCluster, old: NodeId) -> None:
    wait_until(lambda: any(
        answer.is_primary and node != old
        for node, answer in ours.admin.statuses(ours.launcher.node_ids(), timeout_s=0.5).items()
    ), "another node to become primary")  # fmt: skip
