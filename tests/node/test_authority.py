"""Changes of the cluster need a current primary, and a node never admits a user that it knows is deleted."""

import pytest

from azimuth.cluster.access.acl import Access, User
from tests.support.node_world import Client, Member, World, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
ALL = "~* &* +@all"


class PlainWorld(World):
    plain = True


def parameters_of(member):
    """Return a node's settings of engine parameters. A cluster with users has other settings too."""
    values = member.node.cluster_settings.values
    return {name: value for name, value in values.items() if name.startswith("parameters.")}


def set_users(world: World, **rules: str) -> None:
    leader = world.primary().node
    users = {name: User(name, access) for name, access in rules.items()}
    leader.user_log.propose(Access(leader.users.access.version + 1, users))
    world.run(SECOND)


def started(kind: type[World] = World, shards: int = 1) -> World:
    world = kind(shards=shards)
    for shard in world.topology.shards:
        world.converge(shard.id)
    for member in world.members.values():
        member.node.clients.take_parameters({"timeout": "0", "hz": "10"})
    set_users(world, app=ALL, former=ALL)
    return world


def replica_of(world: World, shard: str = "0001") -> Member:
    primary = world.primary(shard)
    return next(it for it in world.members.values() if it.id.startswith(shard) and it is not primary)


def logged_in(world: World, member: Member, user: str) -> Client:
    client = world.client(member)
    assert client.call("AUTH", user, "any") == b"OK"
    return client


def outcomes(client: Client, *lines: str) -> list[object]:
    """Send the commands one by one, and return the replies with each error replaced by its code."""
    return [text_code(reply) or reply for reply in (client.call(*line.split()) for line in lines)]


def assert_unchanged(world: World) -> None:
    world.heal()
    world.run(3 * SECOND)
    for member in world.members.values():
        assert parameters_of(member) == {} and b"hz" not in member.engine.parameters
        assert member.node.script_cache.flushed == 0


@pytest.mark.parametrize("command", ["CONFIG SET hz 50", "SCRIPT FLUSH"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_cut_off_replica_refuses_changes_of_the_cluster(command: str, in_transaction: bool) -> None:
    world = started()
    replica = replica_of(world)
    world.isolate(replica.id)
    set_users(world, app=ALL)
    client = logged_in(world, replica, "former")
    assert (
        outcomes(client, *(["MULTI", command, "EXEC"] if in_transaction else [command]))[-1] == "CLUSTERDOWN"
    )
    assert outcomes(client, "EXEC") == ["ERR"], "no transaction stays open"
    assert_unchanged(world)


def test_replica_publishes_only_for_a_current_user() -> None:
    world = started()
    replica = replica_of(world)
    assert outcomes(logged_in(world, replica, "former"), "PUBLISH news a") == [0]
    world.isolate(replica.id)
    set_users(world, app=ALL)
    assert outcomes(logged_in(world, replica, "former"), "PUBLISH news b") == ["CLUSTERDOWN"]


@pytest.mark.parametrize("in_transaction", [False, True])
def test_change_that_waits_for_a_primary_is_checked_with_the_newest_users(in_transaction: bool) -> None:
    world = started()
    replica = replica_of(world)
    world.isolate(replica.id)
    set_users(world, app=ALL, former="~* +@all -config")
    client = logged_in(world, replica, "former")
    if in_transaction:
        outcomes(client, "MULTI", "CONFIG SET hz 50")
    deliver, entries_from_us = world.deliver, world.now + SECOND // 2

    def deliver_entries_late(sender, to, message) -> None:  # so that the primary's confirmation comes first
        if world.now >= entries_from_us or not getattr(message, "entries", None):
            deliver(sender, to, message)

    world.deliver = deliver_entries_late
    world.at(world.now + SECOND // 10, world.heal)
    assert outcomes(client, "EXEC" if in_transaction else "CONFIG SET hz 50") == [
        "EXECABORT" if in_transaction else "NOPERM"
    ]
    assert_unchanged(world)


def test_shard_that_cannot_reach_the_first_shard_refuses_changes_for_all_shards() -> None:
    world = started(shards=2)
    world.cut |= {frozenset((a, b)) for a in world.members for b in world.members if a[:4] != b[:4]}
    set_users(world, app=ALL)
    client = logged_in(world, world.primary("0002"), "former")
    assert outcomes(client, "CONFIG SET hz 50") == ["CLUSTERDOWN"]
    assert_unchanged(world)


def test_deposed_primary_does_not_confirm_a_change() -> None:
    world = started()
    old, replica = world.primary(), replica_of(world)
    client = logged_in(world, old, "former")
    world.pause(old.id)
    world.primary(but=old.id)
    set_users(world, app=ALL)
    world.isolate(old.id)
    client.send("CONFIG", "SET", "hz", 50)
    world.resume(old.id)
    world.run(5 * SECOND)
    assert [text_code(reply) for reply in client.replies[1:]] == ["CLUSTERDOWN"]
    assert replica.node.users.access.version == 2
    assert_unchanged(world)


@pytest.mark.parametrize("where", ["primary", "replica", "other shard", "plain follower"])
@pytest.mark.parametrize("in_transaction", [False, True])
def test_acknowledged_config_set_survives_an_immediate_crash(where: str, in_transaction: bool) -> None:
    world = started(PlainWorld) if where == "plain follower" else started(shards=2)
    shard = "0002" if where == "other shard" else "0001"
    client = logged_in(world, world.primary() if where == "primary" else replica_of(world, shard), "app")
    lines = ["MULTI", "CONFIG SET hz 50", "EXEC"] if in_transaction else ["CONFIG SET hz 50"]
    assert outcomes(client, *lines)[-1] in (b"OK", [b"OK"])
    for node in world.members:
        world.crash(node)
    for node in world.members:
        world.start(node)
    expected = {"parameters.hz": "50"}
    world.run_until(lambda: all(parameters_of(it) == expected for it in world.members.values()))


def test_config_set_that_cannot_commit_is_in_doubt() -> None:
    world = started(shards=2)
    replica = replica_of(world, "0002")
    client = logged_in(world, replica, "app")
    for node in world.members:
        if node.startswith("0002") and node != replica.id:
            world.crash(node)
    assert outcomes(client, "CONFIG SET hz 50") == ["INDOUBT"]


@pytest.mark.parametrize("kind", [World, PlainWorld])
def test_node_that_restarts_alone_admits_nobody_until_it_has_caught_up(kind: type[World]) -> None:
    world = started(kind)
    set_users(world, app=ALL)
    replica = replica_of(world)
    world.isolate(replica.id)
    world.crash(replica.id)
    world.start(replica.id)
    world.run(SECOND)
    for line in ("AUTH former any", "HELLO 3 AUTH former any", "AUTH default any", "CLIENT LIST"):
        assert outcomes(world.client(replica), line) == ["LOADING"]
    world.heal()
    world.converge()
    assert outcomes(world.client(replica), "AUTH former any", "AUTH app any") == ["WRONGPASS", b"OK"]


def test_client_that_connects_during_a_restart_becomes_the_default_user() -> None:
    world = started()
    set_users(world, default=ALL)
    replica = replica_of(world)
    world.crash(replica.id)
    world.start(replica.id)
    assert world.client(replica).call("PING") == b"PONG"


@pytest.mark.parametrize("where", ["primary", "plain follower"])
def test_transaction_commands_need_their_permissions(where: str) -> None:
    world = started(PlainWorld if where == "plain follower" else World)
    client = logged_in(world, world.primary() if where == "primary" else replica_of(world), "app")
    assert outcomes(client, "MULTI", "INCR n", "EXEC")[-1] == [1]
    set_users(world, app=f"{ALL} -@transaction")
    assert outcomes(client, "MULTI", "INCR n", "EXEC", "UNWATCH") == ["NOPERM", 2, "EXECABORT", "NOPERM"]
    set_users(world, app=f"{ALL} -exec")
    assert outcomes(client, "MULTI", "INCR n", "EXEC", "GET n") == [b"OK", b"QUEUED", "EXECABORT", b"2"]
    set_users(world, app=f"{ALL} -unwatch -role")
    assert outcomes(client, "ROLE", "MULTI", "PING", "EXEC") == ["NOPERM", b"OK", b"QUEUED", [b"PONG"]]


@pytest.mark.parametrize("where", ["primary", "plain follower"])
def test_forbidden_subscription_aborts_its_transaction(where: str) -> None:
    world = started(PlainWorld if where == "plain follower" else World)
    set_users(world, app=f"{ALL} -subscribe")
    client = logged_in(world, world.primary() if where == "primary" else replica_of(world), "app")
    got = outcomes(client, "MULTI", "INCR n", "SUBSCRIBE news", "EXEC", "GET n")
    assert got == [b"OK", b"QUEUED", "NOPERM", "EXECABORT", None]


def test_forbidden_config_set_of_an_unknown_parameter_aborts_its_transaction() -> None:
    world = started()
    set_users(world, app=f"{ALL} -config")
    client = logged_in(world, world.primary(), "app")
    got = outcomes(client, "MULTI", "INCR n", "CONFIG SET unknown 1", "EXEC", "GET n")
    assert got == [b"OK", b"QUEUED", "NOPERM", "EXECABORT", None]


def test_permission_that_is_revoked_before_exec_aborts_the_transaction() -> None:
    world = started()
    client = logged_in(world, world.primary(), "app")
    assert outcomes(client, "MULTI", "INCR n", "CLIENT PAUSE 100")[-1] == b"QUEUED"
    set_users(world, app=f"{ALL} -client")
    assert outcomes(client, "EXEC", "GET n") == ["EXECABORT", None]
