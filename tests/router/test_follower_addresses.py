"""A follower whose connections to its leader reach another node, shard or cluster."""

from collections.abc import Callable
from dataclasses import replace

import pytest

from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import SECOND_SHARD
from tests.router.forwarders import FOLLOWERS, Forwarding
from tests.router.router_world import SECOND
from tests.support import node_world
from tests.support.node_world import FrontLane, Member, World

pytestmark = pytest.mark.nightly

STEP_US = 500


def restart(world: World, members: list[Member]) -> None:
    for member in members:
        world.crash(member.id)
        world.start(member.id)


class Misrouted(Forwarding):
    """A plain cluster with a `stranger`, which the follower's new connections can be made to reach. The
    stranger has its own world, unless it is the third node of the same shard."""

    def __init__(self, kind: str, wrong: str, monkeypatch: pytest.MonkeyPatch) -> None:
        super().__init__(kind, monkeypatch)
        self._monkeypatch = monkeypatch
        self.other = World(shards=2) if wrong == "shard" else None
        if wrong == "cluster":
            self.other = PlainWorld(seed=2)
            self.other.topology = replace(self.other.topology, cluster_id="other")
        if self.other is not None:
            restart(self.other, list(self.other.members.values()))
        old = self.world.primary()
        restart(self.world, [self.successor])
        self.world.converge()
        self.fail_over()
        restart(self.world, [old])
        self.world.converge()

    def stranger_for(self, wanted: Member | None = None) -> Member:
        """Return another shard's primary, or this shard's node besides the follower and `wanted`."""
        if self.other is None:
            return next(one for one in self.world.members.values() if one not in (wanted, self.follower))
        return self.other.primary() if self.other.plain else self.other.primary(SECOND_SHARD)

    def advance_stranger(self) -> None:
        """Give the stranger's shard a later term and a longer log than this one will have, so that the
        stranger would report that a write had no effect."""
        for _ in range(6):
            old = self.stranger_for()
            client = self.other.client(old)
            for _ in range(5):
                client.call("SET", "{a}filler", 1)
            old.node.transfer(None)
            self.other.run(SECOND // 2)

    def misroute(self, begin: Callable[[], object]) -> None:
        """Call `begin`, and lead the follower's next three connections to the stranger. Fails if the follower
        does not make that many attempts."""
        attempts = []

        def connect(member, to, *callbacks):
            if member is self.follower:
                attempts.append(to)
                to = self.stranger_for(to)
            return FrontLane(member, to, *callbacks)

        with self._monkeypatch.context() as misrouting:
            misrouting.setattr(node_world, "FrontLane", connect)
            begin()
            self.run_until(lambda: len(attempts) >= 3)

    def run_until(self, is_over: Callable[[], bool]) -> None:
        """Run both worlds until `is_over()`. Fails if that takes more than a second."""
        deadline_us = self.world.now + SECOND
        while not is_over():
            assert self.world.now < deadline_us
            for world in filter(None, (self.world, self.other)):
                world.run(STEP_US)


@pytest.fixture(params=["node", "shard", "cluster"])
def setup(request, kind, monkeypatch):
    return Misrouted(kind, request.param, monkeypatch)


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_follower_sends_and_settles_writes_only_at_the_node_that_it_expects(setup):
    world, key, client = setup.world, "{a}n", setup.world.client(setup.follower)
    if setup.other is not None:
        setup.advance_stranger()
    setup.misroute(lambda: client.send("INCR", key))
    assert not (client.replies or client.closed)
    setup.run_until(lambda: bool(client.replies))
    assert client.replies == [1]

    setup.delay_replies(60 * SECOND)
    client.send("INCR", key)
    world.run(SECOND // 10)
    setup.misroute(lambda: world.primary().node.transfer(setup.successor.id))
    assert client.replies == [1] and not client.closed
    setup.run_until(lambda: bool(client.replies[1:]) or client.closed)
    assert client.replies == [1, 2] and client.call("GET", key) == b"2"
    if setup.other is not None:
        assert setup.other.client(setup.stranger_for()).call("GET", key) is None
