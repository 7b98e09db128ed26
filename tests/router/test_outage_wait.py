"""An outage costs a pipeline one wait, and does not fail its commands for other shards. Time is virtual."""

import pytest

from azimuth.cluster.router.host import PRIMARY_WAIT_US, CrossSlotMode, PipelineOrder
from azimuth.cluster.router.poller import SILENCE_US
from tests.node.sharded_world import key_of
from tests.router.forwarders import FOLLOWERS, PATHS, ROUTERS, Forwarding
from tests.router.router_world import SECOND, RouterClient, WorldRouter, connected_client
from tests.support.node_world import World, text_code

pytestmark = pytest.mark.nightly

WAIT_US = SECOND  # also that of a follower
DETECTION_US = {"crash": SECOND // 2, "pause": SILENCE_US}  # until a router has given up on the primary
REQUESTS = {
    "single": lambda key, other: [("GET", key)],
    "split": lambda key, other: [("MGET", other, key)],
    "transaction": lambda key, other: [("MULTI",), ("INCR", key), ("EXEC",)],
    "split transaction": lambda key, other: [("MULTI",), ("GET", other), ("INCR", key), ("EXEC",)],
}


class ThreeShards:
    """Three shards of one node each, and a client of their router that has used all of them."""

    def __init__(self, path, monkeypatch, **settings):
        monkeypatch.setattr(World, "native", path == "native")
        self.world = world = World(seed=3, shards=3, replicas=0)
        self.nodes = [world.primary(shard.id).id for shard in world.topology.shards]
        self.keys = [key_of(world, shard.id) for shard in world.topology.shards]
        self.router = WorldRouter(world, primary_wait_us=WAIT_US, **settings)
        self.client = connected_client(self.router, self.keys)

    def stop_all_but_last(self, fault="crash"):
        for node in self.nodes[:-1]:
            getattr(self.world, fault)(node)

    def count_waits(self, *commands):
        began_us = self.world.now
        replies = self.client.pipeline(*commands)
        return replies, (self.world.now - began_us) // WAIT_US


@pytest.mark.parametrize(
    ("request_kind", "path", "order"),
    [(kind, PATHS[-at % len(PATHS)], list(PipelineOrder)[at // 2]) for at, kind in enumerate(REQUESTS)],
)
def test_pipeline_waits_once_for_several_shards(request_kind, path, order, monkeypatch):
    setup = ThreeShards(path, monkeypatch, pipeline_order=order, cross_slot=CrossSlotMode.SPLIT_TRANSACTIONS)
    *dead, healthy = setup.keys
    setup.stop_all_but_last()
    setup.world.run(SECOND // 2)
    request = REQUESTS[request_kind]
    replies, waits = setup.count_waits(
        *[command for key in dead * 20 for command in (*request(key, healthy), ("INCR", healthy))]
    )
    step = len(replies) // 40
    assert replies[step - 1 :: step] == list(range(1, 41))
    first, *later = map(text_code, replies[step - 2 :: step])
    assert (first, set(later), waits) == ("REFUSED" if step == 2 else "CLUSTERDOWN", {"CLUSTERDOWN"}, 1)


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("fault", DETECTION_US)
def test_reads_in_flight_when_their_shard_fails_wait_once(path, fault, monkeypatch):
    setup = ThreeShards(path, monkeypatch, pipeline_order=PipelineOrder.SLOT)
    setup.stop_all_but_last(fault)
    began_us = setup.world.now
    replies = setup.client.pipeline(*[("GET", key) for key in setup.keys * 30])
    assert text_code(replies[0]) in ("CLUSTERDOWN", "REFUSED")  # the latter if unparsed input follows
    assert [text_code(reply) for reply in replies[1:]] == (["CLUSTERDOWN", "CLUSTERDOWN", ""] * 30)[1:]
    assert setup.world.now - began_us < max(DETECTION_US[fault], WAIT_US) + WAIT_US // 4


@pytest.mark.parametrize("path", PATHS)
@pytest.mark.parametrize("order", PipelineOrder)
def test_write_in_doubt_does_not_cost_the_replies_of_other_shards(path, order, monkeypatch):
    setup = ThreeShards(path, monkeypatch, pipeline_order=order)
    world, client, (dead, _, healthy) = setup.world, setup.client, setup.keys
    began_us = world.now
    world.pause(setup.nodes[0])
    client.send_all(*[("INCR", healthy), ("INCR", dead), ("GET", dead)] * 400)
    world.run(SECOND // 100)
    world.crash(setup.nodes[0])
    world.run_until(lambda: client.closed or len(client.replies) == 1200)
    assert client.replies[::3] == list(range(1, 401)) and not client.closed
    assert [text_code(reply) for reply in client.replies[1:3]] == ["INDOUBT", "CLUSTERDOWN"]
    assert {text_code(reply) for reply in client.replies[1::3]} <= {"INDOUBT", "CLUSTERDOWN"}
    assert (world.now - began_us) // WAIT_US == 1
    assert setup.router.router.status().settlements_incomplete == 1


def test_command_that_leaves_no_record_does_not_cost_the_replies_of_other_shards(monkeypatch):
    setup = ThreeShards(PATHS[0], monkeypatch)
    world, client, healthy = setup.world, setup.client, setup.keys[-1]
    world.pause(setup.nodes[0])
    client.send_all(("INCR", healthy), ("CONFIG", "SET", "timeout", 0), ("INCR", healthy))
    world.run(SECOND // 10)
    world.crash(setup.nodes[0])
    world.run_until(lambda: client.closed or len(client.replies) == 3)
    assert [text_code(reply) or reply for reply in client.replies] == [1, "INDOUBT", 2]


def test_worker_whose_pop_is_in_doubt_is_disconnected_on_request(monkeypatch):
    setup = ThreeShards("python", monkeypatch)
    setup.client.session.closes_in_doubt = True
    setup.client.send("BLPOP", setup.keys[0], 0)
    setup.world.run(SECOND // 10)
    setup.stop_all_but_last()
    setup.world.run_until(lambda: setup.client.closed or bool(setup.client.replies))
    assert setup.client.replies == []


def test_commands_behind_a_failed_subscription_get_no_error_that_makes_redis_py_repeat_them(monkeypatch):
    setup = ThreeShards(PATHS[0], monkeypatch)
    setup.stop_all_but_last()
    setup.world.run(SECOND // 2)
    replies = setup.client.pipeline(("INCR", setup.keys[-1]), ("SUBSCRIBE", "news"), ("INCR", setup.keys[-1]))
    assert [text_code(reply) for reply in replies] == ["", "CLUSTERDOWN", "TRYAGAIN"]


@pytest.mark.parametrize("path", PATHS)
def test_client_that_keeps_sending_waits_once_and_one_that_tries_again_waits_again(path, monkeypatch):
    setup = ThreeShards(path, monkeypatch)
    world, client, (dead, _, healthy) = setup.world, setup.client, setup.keys
    setup.stop_all_but_last()
    assert [setup.count_waits(("GET", dead), ("GET", dead))[1] for _ in range(2)] == [1, 1]
    client.replies.clear()
    for _ in range(15):
        client.send_all(("GET", dead), ("GET", healthy))
        world.run(WAIT_US // 10)
    assert len(client.replies) == 30
    world.run(SECOND)  # like a long run of commands for other shards
    assert setup.count_waits(("GET", dead))[1] == 0
    world.start(setup.nodes[0])
    world.run_until(lambda: "0001" in setup.router.router.routes.primaries)
    world.run(SECOND)
    world.crash(setup.nodes[0])
    assert setup.count_waits(("GET", dead))[1] == 1


@pytest.mark.parametrize("path", PATHS)
def test_client_that_keeps_sending_waits_for_its_connection_to_the_next_primary(path, monkeypatch):
    setup = ThreeShards(path, monkeypatch)
    world, client, dead = setup.world, setup.client, setup.keys[0]
    world.crash(setup.nodes[0])
    for _ in range(15):
        client.send_all(("GET", dead), ("GET", dead))
        world.run(WAIT_US // 10)
    world.start(setup.nodes[0])
    while "0001" not in setup.router.router.routes.primaries:
        assert text_code(client.call("GET", dead)) == "CLUSTERDOWN"
        world.run(WAIT_US // 10)
    assert client.call("INCR", dead) == 1


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_wait_for_a_permission_does_not_shorten_the_wait_of_the_next_pipeline(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client = setup.world, RouterClient(setup.world, setup.follower)
    with monkeypatch.context() as engine_is_down:
        engine_is_down.setattr(setup.follower.node.clients.users, "may", lambda user, spec: None)
        while not client.replies:
            client.send_all(("CLIENT", "GETNAME"))
            world.run(WAIT_US // 7)
    assert {text_code(reply) for reply in client.replies} == {"LOADING"}
    assert client.call("INCR", setup.key) == 1


@pytest.mark.parametrize("path", PATHS)
def test_read_that_is_sent_to_a_primary_that_has_long_been_silent_gets_its_whole_wait(path, monkeypatch):
    setup = ThreeShards(path, monkeypatch)
    setup.stop_all_but_last("pause")
    setup.world.run(5 * SECOND // 2)
    assert setup.count_waits(("GET", setup.keys[0]))[1] >= 1


@pytest.mark.parametrize("path", PATHS)
def test_command_that_follows_a_pipeline_with_a_lost_connection_gets_its_whole_wait(path, monkeypatch):
    setup = ThreeShards(path, monkeypatch)
    world, client, (dead, failing, healthy) = setup.world, setup.client, setup.keys
    world.crash(setup.nodes[0])
    world.run(2 * WAIT_US)
    world.pause(setup.nodes[1])
    client.send_all(("INCR", failing))
    world.run(SECOND // 100)
    world.crash(setup.nodes[1])
    world.run_until(lambda: client.replies[-1:] and text_code(client.replies[-1]) == "INDOUBT")
    assert setup.count_waits(("INCR", healthy))[0] == [1]
    assert setup.count_waits(("GET", dead))[1] == 1


@pytest.mark.parametrize("kind", [*FOLLOWERS, *ROUTERS[:-1]])
def test_pipeline_that_arrives_in_pieces_waits_once_in_a_plain_cluster(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client = setup.world, setup.client()
    wait_us = WAIT_US if kind in FOLLOWERS else PRIMARY_WAIT_US
    for member in (world.primary(), setup.successor):
        world.crash(member.id)
    world.run(SECOND // 100)
    sent = 0
    for _ in range(26):
        client.send_all(("GET", setup.key), ("INCR", setup.key))
        sent += 2 * (not client.closed)  # a forwarder that is long without a leader sends its clients away
        world.run(wait_us // 20)
    assert [text_code(reply) for reply in client.replies[:sent]] == ["LOADING"] * sent and sent > 38


@pytest.mark.parametrize("kind", FOLLOWERS)
def test_wait_of_an_exec_that_fails_for_its_watch_does_not_shorten_a_later_wait(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, old = setup.world, setup.world.primary()
    client = RouterClient(world, old)
    client.pipeline(("WATCH", setup.key), ("MULTI",), ("INCR", setup.key))
    old.node.transfer(setup.successor.id)
    assert client.call("EXEC") is None
    world.primary(but=old.id)
    for member in setup.successor, setup.follower:
        world.crash(member.id)
    world.run(WAIT_US)
    began_us = world.now
    assert text_code(client.call("GET", setup.key)) == "LOADING"
    assert world.now - began_us >= WAIT_US
