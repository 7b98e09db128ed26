"""A router in front of the nodes of a `World`, on virtual time."""

import hashlib
import random
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace

import hiredis

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.router.host import RouterSettings
from azimuth.cluster.router.router import Router
from azimuth.cluster.types import Log, NullLog
from tests.support.node_world import Client, FrontLane, World, behind_native_path, inline_path

SECOND = 1_000_000
MOMENT = SECOND // 20
FAULTS = {"crash": "start", "pause": "resume", "isolate": None}


def unreplicated_world() -> World:
    """Return two shards of one node each. They are quick to simulate, and a paused node keeps its role."""
    world = World(seed=3, shards=2, replicas=0)
    for shard in world.topology.shards:
        world.primary(shard.id)
    return world


def set_passwords(world, **passwords):
    propose_passwords(world, **passwords)
    world.run(SECOND)


def propose_passwords(world, **passwords):
    node, rules = world.primary().node, {"app": "~* &* +@all", "reader": "~* +get", "caller": "~* +evalsha"}
    rules["default"] = rules["app"]
    users = {
        name: User(name, rules[name], (hashlib.sha256(password.encode()).hexdigest(),) if password else ())
        for name, password in passwords.items()
    }
    node.user_log.propose(Access(node.users.access.version + 1, users))


def fail_primary(world, fault):
    """Apply `fault` to the first shard's primary, and repair it once that has a successor."""
    old = world.primary().id
    getattr(world, fault)(old)
    world.primary(but=old)
    world.run(SECOND // 2)
    if FAULTS[fault] is None:
        world.heal()
    else:
        getattr(world, FAULTS[fault])(old)
    world.run(SECOND)


@contextmanager
def paused(world, shard):
    """Keep the only node of `shard` from answering."""
    node = world.primary(shard).id
    world.pause(node)
    yield
    world.resume(node)


def connected_client(router, keys):
    client = router.client()
    client.call("MGET", *keys)
    client.replies.clear()
    return client


class WorldRouter:
    """A router, and its `RouterHost`. By default it is told only one node's address."""

    def __init__(self, world: World, log: Log | None = None, *, waits: bool = True, **settings) -> None:
        """Start the router. With `waits`, run the world until it has contact."""
        self.world = world
        self.paused_until_us = 0
        self._members = {node.client_address: world.members[node.id] for node in world.topology.nodes}
        settings.setdefault("seeds", (next(iter(self._members)),))
        self.router = Router(self, RouterSettings(**settings), random.Random(1), log or NullLog())
        if world.native:
            self.router.attach_native_path(partial(inline_path, self, world.command_bytes_max))
        self.clients = behind_native_path(self.router)
        if waits:
            world.run_until(lambda: self.router.has_contact)
            world.run(SECOND // 2)

    def now_us(self) -> int:
        return self.world.now

    def call_later(self, delay_us, callback) -> None:
        def run() -> None:
            if self.world.now < self.paused_until_us:
                self.world.at(self.paused_until_us, run)
            else:
                callback()

        self.world.at(self.world.now + delay_us, run, only=())

    after = call_later

    def call_soon(self, callback) -> None:
        self.call_later(0, callback)

    def connect(self, address, on_data, on_closed) -> FrontLane:
        return FrontLane(SimpleNamespace(host=self), self._members[address], on_data, on_closed)

    def client(self) -> RouterClient:
        return RouterClient(self.world, self)


class RouterClient(Client):
    def send_all(self, *commands: tuple) -> None:
        """Send several commands in one piece."""
        self.connection.receive(b"".join(map(hiredis.pack_command, commands)))

    def pipeline(self, *commands: tuple) -> list[object]:
        """Send several commands in one piece, and return their replies."""
        had = len(self.replies)
        self.send_all(*commands)
        self.world.run_until(lambda: len(self.replies) >= had + len(commands), 30 * SECOND)
        return self.replies[had:]
