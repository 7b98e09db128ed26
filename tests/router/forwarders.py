"""The three kinds of forwarder behind one interface, for the tests of the rules that all of them keep."""

import pytest

from azimuth.cluster import native
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, key_of, with_shards
from tests.router.router_world import SECOND, RouterClient, WorldRouter
from tests.support.node_world import World, transport_of

PATHS = ["python"] if native.core is None else ["native", "python"]
FOLLOWERS = [f"follower-{path}" for path in PATHS]
ROUTERS = [*(f"plain_router-{path}" for path in PATHS), f"sharded_router-{PATHS[0]}"]


def with_one_quick(kinds: list[str]) -> list:
    """Return `kinds` as parameters, of which `make test` runs only the plain router on the default path."""
    return [pytest.param(kind, marks=[pytest.mark.nightly] * (kind != ROUTERS[0])) for kind in kinds]


every_forwarder = pytest.mark.parametrize("kind", with_one_quick([*FOLLOWERS, *ROUTERS]))
every_router = pytest.mark.parametrize("kind", with_one_quick(ROUTERS))


class Forwarding:
    """A cluster with a forwarder of one of the kinds above. `key` belongs to the first shard."""

    def __init__(self, kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
        forwarder, path = kind.split("-")
        monkeypatch.setattr(World, "native", path == "native")
        self.world = world = with_shards(2) if forwarder == "sharded_router" else PlainWorld(seed=2)
        primary = world.primary()
        world.converge()
        self.key = "{k}" if world.plain else f"{{{key_of(world, FIRST)}}}"
        self.successor, self.follower = (
            member
            for node, member in sorted(world.members.items())
            if member is not primary and node.startswith(FIRST)
        )
        self.acceptor = self.follower if forwarder == "follower" else WorldRouter(world)

    def client(self) -> RouterClient:
        """Return a client that has used its connection, so that its next command can take the native path."""
        client = RouterClient(self.world, self.acceptor)
        assert client.call("EXISTS", self.key + "none") == client.call("EXISTS", self.key + "none") == 0
        client.replies.clear()
        return client

    def delay_replies(self, delay_us: int) -> None:
        """Let the primary's replies on the open connections of forwarders arrive `delay_us` later."""
        for session in self.world.primary().node.clients.sessions.values():
            if session.farewell:
                transport = transport_of(session)
                transport.write = lambda data, write=transport.write: self.world.at(
                    self.world.now + delay_us, lambda: write(data)
                )

    def pause_forwarder(self, pause_us: int) -> None:
        """Pause the forwarder's process, and return when it has just resumed."""
        if isinstance(self.acceptor, WorldRouter):
            self.acceptor.paused_until_us = self.world.now + pause_us
            self.world.run(pause_us)
        else:
            self.world.pause(self.follower.id)
            self.world.run(pause_us)
            self.world.resume(self.follower.id)

    def crash_primary(self) -> None:
        """Crash the primary, and restart it once it has a successor."""
        old = self.world.primary().id
        self.world.crash(old)
        self.world.primary(but=old)
        self.world.start(old)

    def fail_over(self) -> None:
        """Transfer the leadership to the node that is not the forwarder."""
        old = self.world.primary()
        old.node.transfer(self.successor.id)
        assert self.world.primary(but=old.id) is self.successor
        self.successor = old
        self.world.run(SECOND // 5)
