"""A router whose addresses lead to other nodes than it expects: load balancers and other clusters."""

import random
from collections import Counter
from dataclasses import replace
from types import SimpleNamespace

import pytest

from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of
from tests.router.router_world import SECOND, WorldRouter
from tests.support.node_world import FrontLane, Member, World, text

pytestmark = pytest.mark.nightly

BALANCER = ("load-balancer", 6379)


class Balanced(WorldRouter):
    """A router whose only seed leads to any running node. `is_direct` is whether it also reaches the nodes'
    own addresses."""

    def __init__(self, world, *, is_direct, **settings):
        self.is_direct, self.used, self._rng = is_direct, Counter(), random.Random(5)
        super().__init__(world, seeds=(BALANCER,), **settings)

    def connect(self, address, on_data, on_closed):
        self.used[address] += 1
        if address == BALANCER:
            serving = [one for one in self._members.values() if one.id not in self.world.journal_only]
            to = self._rng.choice([member for member in serving if member.alive])
        else:
            to = self._members[address] if self.is_direct else Member("unreachable")
        return (
            FrontLane(SimpleNamespace(host=self), to, on_data, on_closed)
            if to.alive
            else Refused(self, on_closed)
        )


class Refused:
    """A connection that fails."""

    def __init__(self, host, on_closed):
        self.is_closed = False
        host.call_later(100, lambda: self.is_closed or on_closed())

    def write(self, data): ...

    def close(self):
        self.is_closed = True


def restart_all(world):
    for member in world.members.values():
        world.crash(member.id)
    for member in world.members.values():
        world.start(member.id)
    for shard in world.topology.shards:
        world.primary(shard.id)
    world.run(SECOND // 2)
    return world


def replace_cluster(world):
    """Let the nodes come back as another cluster at the same addresses."""
    world.topology = replace(world.topology, cluster_id="other")
    restart_all(world)


def test_writes_count_once_if_every_connection_goes_through_a_load_balancer():
    world = restart_all(World(seed=3, shards=2, replicas=1))
    router = Balanced(world, is_direct=False)
    world.run_until(lambda: router.router.has_all_primaries)
    clients, tag = [router.client() for _ in range(3)], key_of(world, FIRST)
    assert clients[0].call("SET", key_of(world, SECOND_SHARD), 1) == b"OK"
    for number, client in enumerate(clients):
        assert (client.call("INCR", f"{{{tag}}}{number}"), client.call("DBSIZE")) == (1, number + 2)
    primary = world.primary()
    logged = primary.node.raft.last_index
    for number, client in enumerate(clients):
        client.replies.clear()
        client.send("INCR", f"{{{tag}}}{number}")
    followers = [one for one in world.members.values() if one.id.startswith(FIRST) and one is not primary]
    world.run_until(lambda: all(one.node.raft.last_index > logged for one in followers))
    assert not any(client.replies for client in clients)
    world.crash(primary.id)
    world.run_until(lambda: all(client.replies or client.closed for client in clients))
    assert [client.replies for client in clients] == [[2]] * len(clients)
    status = router.router.status()
    assert (status.settlements_complete, status.settlements_incomplete) == (len(clients), 0)


def test_load_balancer_is_used_only_while_a_node_does_not_answer_at_its_own_address():
    world = restart_all(World(seed=3))
    router = Balanced(world, is_direct=True)
    own = {node.id: node.client_address for node in world.topology.nodes}
    assert router.client().call("INCR", "k") == 1
    at_start = router.used[BALANCER]
    world.run(2 * SECOND)
    assert router.used[BALANCER] == at_start
    world.crash(world.primary().id)
    world.run(3 * SECOND)
    assert router.used[BALANCER] > at_start
    assert {node: router.router.routes.address_of(node) for node in own} == own


def test_nodes_are_found_after_they_have_swapped_their_addresses():
    world = restart_all(World(seed=3))
    router = WorldRouter(world)
    addresses, members = list(router._members), list(router._members.values())
    router._members = dict(zip(addresses, [*members[1:], members[0]], strict=True))
    restart_all(world)
    assert router.client().call("INCR", "k") == 1


@pytest.mark.parametrize("wrong", range(3), ids=["cluster", "shard", "node"])
def test_node_runs_no_command_of_a_connection_that_expects_another(wrong):
    world = PlainWorld(seed=2)
    primary = world.primary()
    words = [world.topology.cluster_id, FIRST, primary.id]
    right, other = world.client(primary), world.client(primary)
    other.connection.receive(
        f"AZIMUTH.EXPECT {' '.join([*words[:wrong], 'other', *words[wrong + 1 :]])}\r\nINCR k\r\n".encode()
    )
    world.run(SECOND // 2)
    assert other.closed and [text(reply).split()[0] for reply in other.replies] == ["WRONGNODE"]
    assert (right.call("AZIMUTH.EXPECT", *words), right.call("INCR", "k")) == (b"CONFIRMED", 1)


def test_router_never_serves_another_cluster_and_says_that_it_must_be_restarted():
    world = restart_all(PlainWorld(seed=2))
    router = WorldRouter(world, primary_wait_us=SECOND)
    client = router.client()
    assert client.call("INCR", "k") == 1
    replace_cluster(world)
    assert "belongs to another cluster" in text(client.call("INCR", "k"))
    assert not router.router.poller.failure
    world.run_until(lambda: router.router.poller.failure)
    assert "another cluster" in router.router.status().problem
    assert world.client(world.primary()).call("GET", "k") == b"1"


def test_router_for_a_given_cluster_does_not_adopt_the_first_one_that_answers():
    world = restart_all(PlainWorld(seed=2))
    router = WorldRouter(world, waits=False, cluster_id="other").router
    world.run_until(lambda: router.poller.failure)
    assert not router.has_contact


def test_router_goes_on_if_only_one_of_its_seeds_leads_to_another_cluster():
    world = restart_all(PlainWorld(seed=2))
    router, stranger = WorldRouter(world), next(iter(world.members))
    world.crash(stranger)
    world.topology = replace(world.topology, cluster_id="other")
    world.isolate(stranger)
    world.start(stranger)
    world.run(7 * SECOND)
    assert (router.client().call("INCR", "k"), router.router.poller.failure) == (1, "")
