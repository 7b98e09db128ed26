"""Connections from a follower of a plain cluster, or from a router, to a node's client port.

They behave like TCP: bytes arrive in order and may be split, and a broken link delays them until it is
repaired. A new leader settles its own clients' commands on a connection to itself, which no network fault
affects. The runtime's counterpart is cluster/runtime/net/forwarding.py.
"""

from collections import deque
from collections.abc import Callable
from functools import partial

from azimuth.cluster.sim.faults.splitting import split_at_random
from azimuth.cluster.sim.kernel.network import Link
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.subjects import ClientSession
from azimuth.cluster.types import NodeId

RETRANSMIT_US = 20_000


class _Direction:
    """One direction of a connection: a queue of deliveries that run in order."""

    def __init__(self, process: SimProcess, sender: NodeId, receiver: NodeId) -> None:
        self._sim, self._rng = process.sim, process.rng
        self._link = process.sim.network.links.get((sender, receiver)) or Link()
        # A router is cut off from a node together with the clients.
        self._is_beside_clients = process.id not in process.machine.peers
        self._ends = {sender, receiver}
        self._queue: deque[tuple[int, Callable[[], None]]] = deque()
        self.held_until_us = 0

    def send(self, deliver: Callable[[], None]) -> None:
        faults = self._sim.network.faults
        delay_us = self._rng.randint(faults.delay_min_us, faults.delay_max_us) + self._link.slow_us
        self._queue.append((self._sim.world.now + delay_us, deliver))
        if len(self._queue) == 1:
            self._sim.world.after(delay_us, self._deliver_first)

    def _deliver_first(self) -> None:
        is_cut = self._link.cuts or (self._is_beside_clients and self._ends & self._sim.client_cut)
        if is_cut or self._link.clogs or self._sim.world.now < self.held_until_us:
            self._sim.world.after(RETRANSMIT_US, self._deliver_first)
            return
        _, deliver = self._queue.popleft()
        if self._queue:
            self._sim.world.at(self._queue[0][0], self._deliver_first)
        deliver()


class FrontLink:
    """A follower's simulated TCP connection for forwarding client commands to the leader.

    Implements `Lane`, the interface of a connection that executes commands.
    """

    def __init__(
        self, process: SimProcess, to: NodeId, on_data: Callable[[bytes], None], on_closed: Callable[[], None]
    ) -> None:
        self.process = process
        self._on_data, self._on_closed = on_data, on_closed
        self._is_open = True
        self.observer = process.watcher.observe_link(process, to)
        self._outgoing = _Direction(process, process.id, to)
        self._far_end = _LeaderEnd(self, process, to)
        self._outgoing.send(self._far_end.accept)

    def write(self, data: bytes) -> None:
        if self._is_open:
            self.observer.on_request(data)
            for piece in split_at_random(data, self.process.sim.config.split_percent, self.process.rng):
                self._outgoing.send(partial(self._far_end.receive, piece))

    def close(self) -> None:
        if self._is_open:
            self._is_open = False
            self.observer.on_closed()
            self._outgoing.send(self._far_end.disconnect)

    def when_delivered(self, callback: Callable[[], None]) -> None:
        """Call `callback` when what was written so far has reached the leader."""
        self._outgoing.send(callback)

    def delay_requests(self, delay_us: int) -> None:
        """Deliver nothing to the leader on this connection for `delay_us`."""
        self._outgoing.held_until_us = self.process.sim.world.now + delay_us

    def delay_replies(self, delay_us: int) -> None:
        """Deliver nothing from the leader on this connection for `delay_us`."""
        self._far_end.delay_replies(delay_us)

    def reset(self, delay_us: int) -> None:
        """Break the connection as a firewall or proxy might: the follower notices at once, and the leader
        receives the data in transit and the end of the connection after `delay_us`."""
        self.delay_requests(delay_us)
        self.disconnect()

    def reset_behind_replies(self) -> None:
        """Break the connection at the leader. The follower first receives the replies that are in transit."""
        self._far_end.close()

    def receive(self, data: bytes) -> None:
        if not self.process.alive:
            self.close()  # the kernel answers with a reset
        self.process.guarded(partial(self._pass_on, data))

    def _pass_on(self, data: bytes) -> None:
        if self._is_open:
            if self.process.sim.config.has_extension:  # also if Python does the I/O for C
                self.observer.on_reply_reached_c(data)
            self._on_data(data)

    def disconnect(self) -> None:
        self.process.guarded(self._report_closed)

    def _report_closed(self) -> None:
        if self._is_open:
            self.close()
            self._on_closed()


class _LeaderEnd:
    """The leader's end of a follower's simulated command-forwarding connection.

    The leader treats it as an ordinary client connection.
    """

    def __init__(self, link: FrontLink, follower: SimProcess, leader: NodeId) -> None:
        self.link = link
        self._address = f"{follower.id}:1"
        self._machine = follower.machine.peers[leader]
        self._outgoing = _Direction(follower, leader, follower.id)
        self._process: SimProcess | None = None
        self._session: ClientSession | None = None

    def accept(self) -> None:
        self._process = self._machine.process
        self._run(self._open_session)

    def receive(self, data: bytes) -> None:
        self._run(lambda process: None if self._session is None else self._session.receive(data))

    def disconnect(self) -> None:
        self._run(self._close_session)

    def delay_replies(self, delay_us: int) -> None:
        self._outgoing.held_until_us = self._machine.sim.world.now + delay_us

    def _run(self, action: Callable[[SimProcess], object]) -> None:
        """Run an action in the leader's process, or reset the connection if that process has ended."""
        if self._process is not None and self._process.alive:
            self._process.guarded(partial(action, self._process))
        else:
            self._outgoing.send(self.link.disconnect)

    def _open_session(self, process: SimProcess) -> None:
        self._session = process.connect(self, self._address)
        if self._session is None:
            self._outgoing.send(self.link.disconnect)

    def _close_session(self, process: SimProcess) -> None:
        session, self._session = self._session, None
        if session is not None:
            self.link.observer.on_closed_at_leader()
            process.disconnect(session)

    def write(self, data: bytes) -> None:
        self.link.observer.on_reply(data)
        self._outgoing.send(partial(self.link.receive, data))

    def close(self) -> None:
        assert self._process is not None
        self.link.observer.on_closed_at_leader()
        self._outgoing.send(self.link.disconnect)
        self._process.call_soon(partial(self._close_session, self._process))

    def abort(self) -> None:
        self.close()

    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...

    def on_process_ended(self, *, reset: bool) -> None:
        if reset:
            self._outgoing.send(self.link.disconnect)


def links_to(leader: SimProcess) -> list[FrontLink]:
    """Return the connections on which other nodes forward commands to `leader`."""
    return [transport.link for transport, _ in leader.sessions if isinstance(transport, _LeaderEnd)]
