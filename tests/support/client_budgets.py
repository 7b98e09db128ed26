"""Nodes in memory with a small budget for clients, and clients that use it up."""

from unittest.mock import Mock

from azimuth.cluster.front.session.output import SendProgress
from azimuth.cluster.runtime.memory.connections import NODE, ConnectionMemory
from tests.support.node_world import Client, Member, World

KB = 1 << 10
BUDGET = 1000 * KB
VALUE = b"v" * (100 * KB)


class SlowReader(Client):
    """A client whose socket takes only the bytes that the test passes to `read`."""

    def __init__(self, world: World, member: Member) -> None:
        super().__init__(world, member)
        self._sent = 0
        self.session.output.send_progress = lambda: SendProgress(self._sent, len(self.raw) - self._sent)

    def write(self, data: bytes) -> None:
        self.raw += data
        if len(self.raw) - self._sent > 64 * KB and not self.session.output.is_backpressured:
            self.session.set_backpressure(True)

    def read(self, size: int) -> None:
        self._sent += size


def prepare(world: World) -> World:
    writer = world.client(world.primary())
    assert (writer.call("SET", "k", VALUE), writer.call("RPUSH", "list", *[VALUE] * 15)) == (b"OK", 15)
    world.converge()
    for member in world.members.values():
        member.node.clients.memory_budget.bytes_max = BUDGET
    return world


def request_values(client: Client, count: int) -> None:
    client.send("LRANGE", "list", 0, count - 1)


def charge(
    world: World, budget_bytes: int, log: Mock, *, forwards: bool = False, native_path=None
) -> ConnectionMemory:
    clients = world.primary().node.clients
    clients.memory_budget.bytes_max = budget_bytes
    return ConnectionMemory(
        NODE._replace(loopback_reserve=2),
        clients.connection_limit,
        clients.memory_budget,
        native_path,
        log,
        clients_use_tls=True,
        links_use_tls=False,
        is_forwarding=(lambda: True) if forwards else None,
    )
