"""A node that is cut off serves its data and its users only for a limited time."""

import asyncio
import json

import pytest

from azimuth.cluster.access.acl import ALL_USERS, OPEN_ACCESS, Access, User
from azimuth.cluster.front.commands.parameters import READS_WHEN_DOWN
from azimuth.cluster.node.admin import NodeAdmin
from azimuth.cluster.raft.messages import AppendEntries
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.slots import key_slot
from tests.node.plain_world import PlainWorld
from tests.node.sharded_world import SECOND, key_of, stop
from tests.router.router_world import WorldRouter
from tests.support.node_world import Client, Member, World, text, text_code

pytestmark = pytest.mark.ci

LIMIT_US = 10 * SECOND


def started(kind: type[World] = World, shards: int = 1, users: tuple[str, ...] = ()) -> World:
    world = kind(shards=shards)
    for shard in world.topology.shards:
        world.converge(shard.id)
    if users:
        set_users(world, *users)
    return world


def set_users(world: World, *names: str) -> None:
    leader = world.primary().node
    users = {name: User(name, "~* &* +@all") for name in names}
    leader.user_log.propose(Access(leader.users.access.version + 1, users))
    world.run(SECOND)


def allow_stale_reads(world: World) -> None:
    for member in world.members.values():
        member.node.clients.take_parameters({READS_WHEN_DOWN: "yes"})


def replica_of(world: World, shard: str = "0001") -> Member:
    primary = world.primary(shard)
    return next(it for it in world.members.values() if it.id.startswith(shard) and it is not primary)


def connected(world: World, member: Member, *lines: str) -> Client:
    client = world.client(member)
    for line in lines:
        assert not text_code(client.call(*line.split())), line
    return client


def outcome(client: Client, line: str) -> object:
    """Send a command, and return its reply or the code of its error."""
    reply = client.call(*line.split())
    return text_code(reply) or reply


def cut_off_shard(world: World, shard: str) -> None:
    inside = [name for name in world.members if name.startswith(shard)]
    world.cut |= {frozenset((a, b)) for a in inside for b in world.members if b not in inside}


def cut_off_reader(world: World) -> tuple[Member, Client]:
    """Cut a replica off after it has got the key `k`, and return it with one of its clients."""
    replica = replica_of(world)
    connected(world, world.primary(), "SET k old")
    world.run(SECOND)
    reader = connected(world, replica, "READONLY", "GET k")
    world.isolate(replica.id)
    return replica, reader


def test_cut_off_replica_serves_reads_until_the_limit_and_again_after_it_reconnects():
    world = started()
    _, reader = cut_off_reader(world)
    connected(world, world.primary(), "SET k new")
    world.run(LIMIT_US // 2)
    assert outcome(reader, "GET k") == b"old"
    world.run(LIMIT_US // 2)
    for line in ["GET k", "KEYS *", "DBSIZE", "SCAN 0", "EVAL_RO x 0"]:
        assert outcome(reader, line) == "CLUSTERDOWN", line
    assert "no contact with a primary" in text(reader.call("GET", "k"))
    assert not text_code(reader.call("INFO")) and reader.call("PING") == b"PONG"
    world.heal()
    world.run(SECOND)
    assert outcome(reader, "GET k") == b"new"


def test_transaction_that_was_queued_in_time_is_not_executed_by_a_stale_replica():
    world = started()
    _, reader = cut_off_reader(world)
    assert [outcome(reader, line) for line in ("MULTI", "GET k")] == [b"OK", b"QUEUED"]
    world.run(LIMIT_US)
    assert [outcome(reader, "EXEC") for _ in range(2)] == ["CLUSTERDOWN", "CLUSTERDOWN"]


def test_replica_whose_log_lags_for_the_limit_redirects_its_readers():
    world = started()
    replica, reader = cut_off_reader(world)
    world.heal()
    deliver = world.deliver
    world.deliver = lambda sender, to, message: (
        (to == replica.id and isinstance(message, AppendEntries) and message.entries)
        or deliver(sender, to, message)
    )
    connected(world, world.primary(), "SET k new")
    world.run(LIMIT_US)
    assert outcome(reader, "GET k") == "MOVED"


def test_answer_that_was_delayed_does_not_extend_the_limit():
    world = started()
    replica, reader = cut_off_reader(world)
    world.heal()
    replica.node._authority.request("0001")
    world.pause(replica.id)
    world.run(LIMIT_US)
    world.isolate(replica.id)
    world.cut, cut = set(), world.cut
    world.resume(replica.id)
    world.run(0)
    world.cut = cut
    assert outcome(reader, "GET k") in ("CLUSTERDOWN", "MOVED")


def test_process_that_resumes_after_the_limit_serves_no_read_before_its_next_tick():
    world = started()
    _, reader = cut_off_reader(world)
    world.now += LIMIT_US
    reader.send("GET", "k")
    reader.let_node_read()
    world.run(2 * SECOND)
    assert text_code(reader.replies[-1]) in ("CLUSTERDOWN", "MOVED")


def test_parameter_allows_reads_without_a_limit():
    world = started()
    allow_stale_reads(world)
    _, reader = cut_off_reader(world)
    world.run(2 * LIMIT_US)
    assert outcome(reader, "GET k") == b"old"


def test_stale_replica_disconnects_the_clients_that_wait_for_changes():
    world = started()
    replica, reader = cut_off_reader(world)
    subscriber = connected(world, replica, "SUBSCRIBE news")
    caching = connected(world, replica, "HELLO 3", "READONLY", "CLIENT TRACKING ON", "GET k")
    world.run(LIMIT_US + SECOND)
    assert subscriber.closed and caching.closed and not reader.closed
    assert [b"invalidate", None] in caching.replies
    assert outcome(world.client(replica), "SUBSCRIBE news") == "CLUSTERDOWN"


@pytest.mark.parametrize("kind", [World, PlainWorld])
def test_cut_off_replica_stops_serving_a_deleted_user(kind):
    world = started(kind, users=("app", "former"))
    replica = replica_of(world)
    former = connected(world, replica, "AUTH former any", "READONLY")
    monitor = connected(world, replica, "AUTH former any", "MONITOR")
    world.isolate(replica.id)
    set_users(world, "app")
    world.run(LIMIT_US)
    for line in ["AUTH former any", "HELLO 3 AUTH former any"]:
        assert outcome(world.client(replica), line) == "LOADING"
    assert "its users and permissions may be outdated" in text(former.call("INFO"))
    assert monitor.closed


@pytest.mark.parametrize("shards", [2, 3])
def test_cut_off_shard_stops_serving_a_deleted_user(shards):
    world = started(shards=shards, users=("app", "former"))
    key, members = key_of(world, "0002"), (world.primary("0002"), replica_of(world, "0002"))
    app = connected(world, members[0], "AUTH app any")
    formers = [connected(world, member, "AUTH former any", "READONLY", f"GET {key}") for member in members]
    subscriber = connected(world, members[0], "AUTH former any", "SUBSCRIBE news")
    cut_off_shard(world, "0002")
    set_users(world, "app")
    world.run(LIMIT_US)
    assert [outcome(formers[0], f"{line} {key}") for line in ("INCR", "GET")] == ["CLUSTERDOWN"] * 2
    assert outcome(formers[1], f"GET {key}") == "MOVED" and subscriber.closed
    assert [outcome(world.client(member), "AUTH former any") for member in members] == ["LOADING"] * 2
    world.heal()
    assert outcome(app, f"INCR {key}") == 1 and formers[0].closed


def test_primary_that_alone_cannot_reach_the_first_shard_hands_over():
    world = started(shards=2, users=("app",))
    key, primary = key_of(world, "0002"), world.primary("0002")
    world.cut |= {frozenset((primary.id, name)) for name in world.members if name.startswith("0001")}
    world.run(LIMIT_US + 5 * SECOND)
    assert world.primary("0002") is not primary
    connected(world, world.primary("0002"), "AUTH app any", f"SET {key} v")


@pytest.mark.parametrize(
    "fault", [lambda world: stop(world, "0001"), lambda world: cut_off_shard(world, "0002")]
)
def test_shard_without_the_first_one_keeps_its_primary(fault):
    world = started(shards=2, users=("app",))
    term = world.primary("0002").node.raft.term
    fault(world)
    world.run(3 * LIMIT_US)
    assert world.primary("0002").node.raft.term == term


def test_restart_gives_a_cut_off_shard_no_further_time():
    world = started(shards=2, users=("app", "former"))
    cut_off_shard(world, "0002")
    set_users(world, "app")
    stop(world, "0002")
    for node in world.topology.shard("0002").nodes:
        world.start(node.id)
    assert outcome(world.client(world.primary("0002")), "AUTH former any") == "LOADING"


def test_router_serves_no_deleted_user_from_a_cut_off_shard():
    world = started(shards=2, users=("app", "former"))
    key, router = key_of(world, "0002"), WorldRouter(world, primary_wait_us=2 * SECOND)
    former = router.client()
    assert [outcome(former, line) for line in ("AUTH former any", f"INCR {key}")] == [b"OK", 1]
    cut_off_shard(world, "0002")
    set_users(world, "app")
    world.run(LIMIT_US)
    assert former.closed or outcome(former, f"INCR {key}") in ("CLUSTERDOWN", "REFUSED")
    assert outcome(router.client(), "AUTH former any") in ("LOADING", "WRONGPASS")


def test_mset_of_a_router_at_a_stale_primary_gets_a_temporary_error():
    world = started(shards=2, users=("app",))
    keys = [key for key in map(str, range(20)) if key_slot(key.encode()) >= 8192]
    mset = f"MSET {keys[0]} 1 {keys[1]} 2"
    client = WorldRouter(world, primary_wait_us=2 * SECOND).client()
    assert [outcome(client, line) for line in ("AUTH app any", mset)] == [b"OK", b"OK"]
    stop(world, "0001")
    world.run(LIMIT_US)
    assert outcome(client, mset) == "CLUSTERDOWN"


def test_parameter_does_not_let_a_cut_off_shard_accept_writes():
    world = started(shards=2, users=("app",))
    allow_stale_reads(world)
    cut_off_shard(world, "0002")
    world.run(LIMIT_US)
    client, key = connected(world, world.primary("0002"), "AUTH app any"), key_of(world, "0002")
    assert [outcome(client, f"{line} {key}") for line in ("INCR", "GET")] == ["CLUSTERDOWN", None]


@pytest.mark.parametrize(("shards", "users"), [(3, ("app",)), (2, ())])
def test_other_shards_outlast_the_first_if_they_are_a_majority_or_have_no_users(shards, users):
    world = started(shards=shards, users=users)
    key, logins = key_of(world, "0002"), ["AUTH app any"] * len(users)
    stop(world, "0001")
    world.run(2 * LIMIT_US)
    connected(world, world.primary("0002"), *logins, f"SET {key} v")
    connected(world, replica_of(world, "0002"), *logins, "READONLY", f"GET {key}")


class NativeWorld(World):
    native = True


def change_users(world: World, action: str, **fields: object) -> str:
    """Send a command's change of users to the first shard's primary, and return why it was refused, or ""."""

    async def sleep(seconds: float) -> None:
        world.run(int(seconds * SECOND))

    request = admin_pb2.AccessRequest(action=action, fields=json.dumps(fields).encode())
    return asyncio.run(NodeAdmin(world.primary().node, None, sleep).Access(request)).reason


def create_user(world: World) -> str:
    return change_users(world, "user create", name="app", rules="~* &* +@all", passwords=["0" * 64])


@pytest.mark.parametrize("had_users", [False, True])
def test_logins_are_not_required_while_a_shard_is_cut_off(had_users):
    world = started(shards=3)

    def require_logins() -> str:
        return change_users(world, "acl apply", name=ALL_USERS) if had_users else create_user(world)

    if had_users:
        assert not create_user(world) and not change_users(world, "acl apply", name=OPEN_ACCESS)
    world.run(SECOND)
    cut_off_shard(world, "0003")
    assert "no primary of shard 0003 confirms" in require_logins()
    assert all(member.node.users.is_open for member in world.members.values())
    cut_off_shard(world, "0002")
    world.run(LIMIT_US + SECOND)
    for shard in ("0002", "0003"):  # the refused change has not cost them their independence
        connected(world, world.primary(shard), f"SET {key_of(world, shard)} v")
    world.heal()
    assert not require_logins()
    world.run(SECOND)
    assert outcome(world.client(world.primary("0003")), "DBSIZE") == "NOAUTH"


@pytest.mark.parametrize("kind", [World, NativeWorld])
@pytest.mark.parametrize("fault", ["none", "failover", "restart"])
def test_shards_that_are_cut_off_just_before_the_first_user_commits_stop_serving(kind, fault):
    """The two shards are a majority, and still reach each other."""
    world = started(kind, shards=3)
    key, user_log = key_of(world, "0002"), world.primary().node.user_log
    earlier, propose = connected(world, world.primary("0002"), f"SET {key} v"), user_log.propose
    user_log.propose = lambda access: (cut_off_shard(world, "0001"), propose(access))
    assert not create_user(world)
    if fault == "failover":
        world.crash(world.primary("0002").id)
    world.run(LIMIT_US)
    if fault == "restart":
        stop(world, "0002")
        for node in world.topology.shard("0002").nodes:
            world.start(node.id)
    client = earlier if fault == "none" else world.client(world.primary("0002"))
    assert world.primary("0002").node.users.is_open and outcome(client, f"GET {key}") == "CLUSTERDOWN"


def test_shard_that_is_cut_off_before_it_commits_the_announcement_prevents_logins():
    world = started(shards=2)
    authority = world.primary().node._authority
    announce = authority.announce_logins
    authority.announce_logins = lambda: (cut_off_shard(world, "0002"), announce())
    assert "no primary of shard 0002 confirms" in create_user(world)
    assert world.primary().node.users.is_open


@pytest.mark.parametrize("fault", ["cut off shard", "killed command", "failover"])
def test_open_cluster_outlasts_its_first_shard_after_an_abandoned_announcement(fault):
    world = started(shards=2)
    authority = world.primary().node._authority
    announce = authority.announce_logins
    if fault == "cut off shard":
        authority.announce_logins = lambda: (cut_off_shard(world, "0002"), announce())
        assert "no primary of shard 0002 confirms" in create_user(world)
        world.heal()
    else:
        announce()
    world.run(SECOND)
    assert not world.primary("0002").node._authority.is_always_open
    if fault == "failover":
        world.crash(world.primary().id)
    world.run(LIMIT_US)
    assert world.primary().node.users.access == Access(version=1)
    stop(world, "0001")
    world.run(LIMIT_US + SECOND)
    connected(world, world.primary("0002"), f"SET {key_of(world, '0002')} v")


def test_cluster_that_is_opened_again_outlasts_its_first_shard():
    world = started(shards=2)
    assert not create_user(world) and not change_users(world, "acl apply", name=OPEN_ACCESS)
    world.run(SECOND)
    stop(world, "0001")
    world.run(LIMIT_US + SECOND)
    connected(world, world.primary("0002"), f"SET {key_of(world, '0002')} v")


def test_failovers_and_slow_disks_make_no_node_stale():
    world = started(shards=2, users=("app",))
    world.slow_disks = {replica_of(world, "0002").id}
    for shard in ["0001", "0002"]:
        old = world.primary(shard)
        world.crash(old.id)
        for _ in range(120):
            world.run(100_000)
            running = [member.node for member in world.members.values() if member.alive]
            assert all(node.staleness.expiry_us > world.now + LIMIT_US // 4 for node in running)
        world.start(old.id)
        world.run(SECOND)
