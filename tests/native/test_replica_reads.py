"""A replica answers reads in C after READONLY, and only while Python would answer them."""

import pytest

from azimuth.cluster import native
from azimuth.cluster.front.forwarding.identity import NodeIdentity
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.routing.slots import key_slot
from tests.native.native_world import NativeWorld, fallbacks, pipeline, replies
from tests.support.node_world import Client, Member, text_code

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


@pytest.fixture
def world() -> NativeWorld:
    world = NativeWorld()
    world.client(world.primary()).call("SET", "k", "old")
    world.converge()
    return world


def reader_at(world, member: Member) -> Client:
    client = world.client(member)
    client.call("READONLY")
    return client


def test_reads_stay_in_c(world) -> None:
    replica = world.followers()[0]
    reader = reader_at(world, replica)
    pipeline(reader, "GET k", "MULTI", "STRLEN k", "EXEC", "DBSIZE")
    assert replies(reader, 5) == [b"old", b"OK", b"QUEUED", [3], 1]
    assert fallbacks(replica) == {"control": 1}


@pytest.mark.parametrize("routers", [0, 2])
def test_first_client_makes_a_replica_fetch_its_commits(world, monkeypatch, routers) -> None:
    """C must know of the client before the fetch, or a commit right after it would wait for a tick."""
    replica = world.followers()[0]
    policy = replica.node.clients.native_path.core._front.policy
    for _ in range(routers):
        poller = world.client(replica)
        poller.call("AZIMUTH.EXPECT", *NodeIdentity("", node=replica.node.node_id).words)
        poller.call("AZIMUTH.ROUTES", "-")
    world.run(207_000)  # between two timers of the node, which would fetch too
    assert not policy.has_clients
    fetches = []
    monkeypatch.setattr(replica.node, "refresh", lambda: fetches.append(policy.has_clients))
    monkeypatch.setattr(replica.node, "on_tick", lambda *_: None)
    world.client(replica)
    world.run(1_000)
    assert fetches == [True]


def test_read_without_readonly_is_redirected(world) -> None:
    reader = reader_at(world, world.followers()[0])
    reader.call("GET", "k")
    reader.call("READWRITE")
    assert text_code(reader.call("GET", "k")) == "MOVED"


@pytest.mark.parametrize("command", ["SET k new", "SPUBLISH k message", "BLPOP q 1"])
def test_write_is_redirected(world, command) -> None:
    replica = world.followers()[0]
    assert text_code(reader_at(world, replica).call(*command.split())) == "MOVED"
    assert fallbacks(replica) == {"control": 1, "redirect": 1}


def test_former_primary_never_shows_a_write_that_was_not_committed(world) -> None:
    primary = world.primary()
    reader = reader_at(world, primary)
    world.isolate(primary.id)
    world.client(primary).send("SET", "k", "lost")
    reader.replies.clear()
    for step in range(300):
        reader.send("GET", "k")
        world.run(10_000)
        if step == 150:
            world.heal()
    assert primary.node.replica.serving is Serving.REPLICA
    assert b"lost" not in reader.replies and None not in reader.replies
    assert reader.call("GET", "k") == b"old"


def test_rebuilding_engine_serves_no_read(world) -> None:
    replica = world.followers()[0]
    reader = reader_at(world, replica)
    reader.call("GET", "k")
    world.isolate(replica.id)
    replica.engine.crash("killed by the test")
    world.run(2_000_000)
    assert replica.node.replica.serving is Serving.REBUILDING
    assert text_code(reader.call("GET", "k")) == "LOADING"
    world.heal()
    world.converge()
    before = fallbacks(replica)
    assert reader.call("GET", "k") == b"old" and fallbacks(replica) == before


def test_replies_wait_for_the_commit_once_the_replica_is_primary(world) -> None:
    replica = world.followers()[0]
    reader = reader_at(world, replica)
    reader.call("GET", "k")
    world.primary().node.transfer(replica.id)
    world.run_until(lambda: replica.node.is_primary)
    world.run(50_000)
    world.isolate(replica.id)
    pipeline(reader, "SET k new")
    world.run(50_000)
    assert reader.replies == []


def test_key_of_a_slot_that_moves_away_is_never_reported_missing() -> None:
    world = NativeWorld(shards=2)
    source = world.primary(world.topology.shard_of_slot(key_slot(b"k")).id)
    target = next(shard.id for shard in world.topology.shards if shard.id != source.node.shard.id)
    world.client(source).call("SET", "k", "v")
    world.converge(source.node.shard.id)
    reader = reader_at(world, world.followers(source.node.shard.id)[0])
    source.node.moves.start([key_slot(b"k")], target)
    seen = set()
    while "MOVED" not in seen or source.node.moves.busy:
        reply = reader.call("GET", "k")
        seen.add(text_code(reply) or reply)
        world.run(100)
    assert seen == {b"v", "MOVED"}


def test_slots_restored_from_a_snapshot_do_not_restart_a_stopped_native_path(world) -> None:
    node = world.followers()[0].node
    clients = node.clients
    node.lose_lanes()  # as before a snapshot is installed
    clients.on_slots_given(frozenset({key_slot(b"k")}))
    assert clients.native_path.closed
