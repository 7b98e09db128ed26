"""A simulated reader's connections to the nodes, and its view of the archive's store."""

import random
from collections import Counter, deque
from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.changes.log_client import Channel
from azimuth.cluster.changes.log_protocol import COMMAND, Answer, Request, Status, decode_answer
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.sim.archive.store import MemoryStore
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.direct_connection import DirectConnection
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.model.parser import pack
from azimuth.cluster.types import ShardId

SILENT_US: Final = 3_000_000


class SimTransport:
    """The `Transport` of one reader's process. It calls `on_answered` after each answer."""

    def __init__(self, sim: SimCluster, rng: random.Random, on_answered: Callable[[], None]) -> None:
        self.sim, self.rng, self.on_answered = sim, rng, on_answered
        self.stalled_until_us: dict[ShardId | None, int] = {}  # when the answers about a shard arrive again
        self.is_closed = False
        self._links: dict[Channel, _Link] = {}

    def send(
        self, channel: Channel, node: NodeSpec, request: Request, on_answer: Callable[[Answer], None]
    ) -> None:
        if channel not in self._links:
            self._links[channel] = _Link(self, channel)
        self._links[channel].add(node, request, on_answer)

    def close(self) -> None:
        self.is_closed = True
        for link in self._links.values():
            link.disconnect()

    def delay_us(self) -> int:
        return 50 + self.rng.randrange(self.sim.config.client_delay_us)


class _Link:
    """The requests of one channel, of which the first is in flight."""

    def __init__(self, transport: SimTransport, channel: Channel) -> None:
        self._transport, self._channel, self._world = transport, channel, transport.sim.world
        self._jobs = deque[tuple[NodeSpec, Request, Callable[[Answer], None]]]()
        self._sent: object = None  # identifies the request in flight
        self._disconnects = 0  # identifies the current connection
        self._process: SimProcess | None = None
        self._connection: DirectConnection | None = None

    def add(self, node: NodeSpec, request: Request, on_answer: Callable[[Answer], None]) -> None:
        self._jobs.append((node, request, on_answer))
        if len(self._jobs) == 1:
            self._send_first()

    def _send_first(self) -> None:
        sim, (node, request, _) = self._transport.sim, self._jobs[0]
        sent = self._sent = object()
        process = sim.machines[node.id].process if node.id in sim.machines else None
        if process is None or process is not self._process:
            self.disconnect()
        self._world.after(SILENT_US if process else 0, partial(self._fail, sent))
        if process is not None and node.id not in sim.client_cut:
            arrive = partial(self._arrive, sent, process, request)
            process.at(self._world.now + self._transport.delay_us(), arrive)

    def _arrive(self, sent: object, process: SimProcess, request: Request) -> None:
        if sent is not self._sent or self._transport.is_closed:
            return
        if self._connection is None:
            self._process = process
            self._connection = DirectConnection(process, partial(self._on_reply, self._disconnects), "feed:1")
            self._connection.on_closed.add(partial(self._on_reply, self._disconnects, [None]))
        if self._connection.is_open:
            self._connection.send(pack([COMMAND, request.encode()]))
        else:
            self._fail(sent)

    def _on_reply(self, disconnects: int, replies: list[object]) -> None:
        if disconnects != self._disconnects or not replies or self._sent is None:
            return
        if isinstance(reply := replies[-1], bytes):
            self._end(decode_answer(reply))
        else:
            self._fail(self._sent)

    def _fail(self, sent: object) -> None:
        if sent is not None and sent is self._sent:
            self.disconnect()
            self._end(Answer(Status.UNREACHABLE, "it is down or silent"))

    def _end(self, answer: Answer) -> None:
        self._sent, transport = None, self._transport
        at_us = max(self._world.now, transport.stalled_until_us.get(self._channel.shard, 0))
        self._world.at(at_us + transport.delay_us(), partial(self._deliver, answer))

    def _deliver(self, answer: Answer) -> None:
        if self._transport.is_closed:
            return
        *_, on_answer = self._jobs.popleft()
        if self._jobs:
            self._send_first()
        on_answer(answer)
        self._transport.on_answered()

    def disconnect(self) -> None:
        self._disconnects += 1
        process, connection, self._process, self._connection = self._process, self._connection, None, None
        if process is not None and connection is not None:
            process.at(self._world.now, connection.shut)


class UnreliableStore(MemoryStore):
    """A view of the archive's objects in which reads fail, and in which `lost` objects are missing."""

    def __init__(self, objects: dict[str, bytes], rng: random.Random, marks: Counter[str]) -> None:
        super().__init__(objects)
        self._marks = marks
        self.failure_percent = 0.0
        self.lost: set[str] = set()
        self._rng = rng

    def names(self, folder: str) -> list[str]:
        return [name for name in super().names(folder) if name not in self.lost]

    def names_after(self, folder: str, after: str, count: int) -> list[str]:
        return [name for name in self.names(folder) if name > after][:count]

    def read(self, name: str, bytes_max: int | None = None) -> bytes | None:
        self._marks["feed_archive_reads"] += 1
        if self._rng.random() * 100 < self.failure_percent:
            raise StoreFailed("the store is unavailable")
        return None if name in self.lost else super().read(name, bytes_max)


class StoreFailed(AzimuthError):
    """An injected failure of the store."""
