"""The nodes of a plain cluster act as Sentinels, and fail visibly when they cannot serve. Whole nodes on
virtual time."""

from dataclasses import replace
from functools import partial

import pytest

from azimuth.cluster.az.topology import redis_node_id
from azimuth.cluster.node import NodeSettings
from tests.support import node_world
from tests.support.node_world import Client, Member, World, text, text_code

pytestmark = pytest.mark.nightly

SECOND = 1_000_000
INSTANCE_CHANNELS = ("+slave", "+sentinel", "+sdown", "-sdown")


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> PlainWorld:
    world = PlainWorld()
    world.primary()
    world.converge()
    return world


def followers(world: World) -> list[Member]:
    leader = world.primary()
    return [member for member in world.members.values() if member is not leader]


def address(world: World, member: Member) -> list[bytes]:
    return [str(part).encode() for part in world.topology.node(member.id).client_address]


def fields(flat: list[bytes]) -> dict[bytes, bytes]:
    return dict(zip(flat[::2], flat[1::2], strict=True))


def addresses(entries: list[list[bytes]]) -> list[list[bytes]]:
    return sorted([fields(entry)[b"ip"], fields(entry)[b"port"]] for entry in entries)


def subscriber(world: World, member: Member, *channels: str, protocol: int = 2) -> Client:
    client = world.client(member)
    client.call("HELLO", protocol)
    for channel in channels:
        client.call("SUBSCRIBE", channel)
    client.replies.clear()
    client.raw = b""
    return client


def received(client: Client) -> list[bytes]:
    """Remove and return the events that a subscriber has received, each as `channel text`."""
    found = [b" ".join(reply[1:]) for reply in client.replies]
    client.replies.clear()
    return found


def event(world: World, channel: str, role: str, member: Member, leader: Member) -> bytes:
    run_id = redis_node_id(world.topology.cluster_id, member.id).encode()
    name = run_id if role == "sentinel" else b":".join(address(world, member))
    words = [channel.encode(), role.encode(), name, *address(world, member)]
    return b" ".join([*words, b"@ mymaster", *address(world, leader)])


def replica_flags(world: World, asked: Member, member: Member) -> bytes:
    entries = world.client(asked).call("SENTINEL", "REPLICAS", "mymaster")
    return next(
        fields(entry)[b"flags"] for entry in entries if addresses([entry]) == [address(world, member)]
    )


def test_every_node_describes_the_same_leader_and_the_other_nodes(world: World) -> None:
    leader = world.primary()
    for member in world.members.values():
        client = world.client(member)
        assert client.call("SENTINEL", "get-master-addr-by-name", "mymaster") == address(world, leader)
        (master,) = client.call("SENTINEL", "MASTERS")
        assert master == client.call("sentinel", "primary", "mymaster")
        expected = {b"name": b"mymaster", b"flags": b"master", b"num-other-sentinels": b"2", b"quorum": b"2"}
        assert expected.items() <= fields(master).items()
        replicas = client.call("SENTINEL", "REPLICAS", "mymaster")
        assert addresses(replicas) == sorted(address(world, other) for other in followers(world))
        sentinels = client.call("SENTINEL", "SENTINELS", "mymaster")
        others = [other for other in world.members.values() if other is not member]
        assert addresses(sentinels) == sorted(address(world, other) for other in others)
        assert client.call("SENTINEL", "MYID") not in [fields(entry)[b"runid"] for entry in sentinels]
        assert client.call("SENTINEL", "CKQUORUM", "mymaster").startswith(b"OK 3 usable")
        client.call("HELLO", 3)
        assert client.call("SENTINEL", "MASTERS") == [fields(master)]


def test_followers_say_master_and_are_not_offered_to_clients_that_check_the_role(world: World) -> None:
    client = world.client(followers(world)[0])
    assert client.call("ROLE")[0] == b"master"
    replicas = [fields(entry) for entry in client.call("SENTINEL", "REPLICAS", "mymaster")]
    slaves = [fields(entry) for entry in client.call("SENTINEL", "SLAVES", "mymaster")]
    assert [entry[b"flags"] for entry in replicas] == [b"slave"] * 2
    assert slaves == [entry | {b"flags": b"slave,disconnected"} for entry in replicas]


def test_replies_contain_the_announced_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    topology = node_world.make_topology(shards=1, replicas=2)
    (shard,) = topology.shards
    nodes = tuple(replace(node, announce_host=f"{node.az}.test", announce_port=6379) for node in shard.nodes)
    announced = replace(topology, shards=(replace(shard, nodes=nodes),))
    monkeypatch.setattr(node_world, "make_topology", lambda **options: announced)
    world = PlainWorld()
    client = world.client(world.primary())
    found = addresses(client.call("SENTINEL", "MASTERS") + client.call("SENTINEL", "REPLICAS", "mymaster"))
    assert found == [[b"az-%b.test" % zone, b"6379"] for zone in (b"a", b"b", b"c")]


def test_invalid_and_changing_subcommands_get_errors(world: World) -> None:
    client = world.client(followers(world)[0])
    assert client.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "other") is None
    assert text(client.call("SENTINEL", "MASTER", "MYMASTER")) == "ERR No such master with that name"
    assert "wrong number of arguments" in text(client.call("SENTINEL", "MASTER"))
    assert "wrong number of arguments" in text(client.call("SENTINEL"))
    assert "Try SENTINEL HELP" in text(client.call("SENTINEL", b"\xff\r\n+OK"))
    assert "azimuth failover" in text(client.call("SENTINEL", "FAILOVER", "mymaster"))
    assert "refused" in text(client.call("SENTINEL", "SET", "mymaster", "quorum", 1))
    assert client.call("PING") == b"PONG"


def test_sharded_cluster_refuses_sentinel() -> None:
    world = World()
    assert "only a plain cluster" in text(world.client(world.primary()).call("SENTINEL", "MASTERS"))


def test_empty_master_name_turns_sentinel_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_world, "NodeSettings", partial(NodeSettings, sentinel_master_name=""))
    world = PlainWorld()
    assert "refused" in text(world.client(world.primary()).call("SENTINEL", "MASTERS"))


def test_failed_node_is_reported_as_down(world: World) -> None:
    asked, failed = followers(world)
    client = world.client(asked)
    world.crash(failed.id)
    world.run(8 * SECOND)
    for subcommand, role in (("REPLICAS", b"slave"), ("SENTINELS", b"sentinel")):
        flags = {fields(entry)[b"flags"] for entry in client.call("SENTINEL", subcommand, "mymaster")}
        assert flags == {role, b"s_down,%b,disconnected" % role}
    assert client.call("SENTINEL", "CKQUORUM", "mymaster").startswith(b"OK 2 usable")


@pytest.mark.parametrize("planned", [False, True])
def test_failover_is_published_once_and_disturbs_no_client(world: World, planned: bool) -> None:
    old = world.primary()
    world.run(SECOND // 10)  # a node publishes the changes after its first tick with a leader
    members = list(world.members.values()) if planned else followers(world)
    resp2 = [subscriber(world, member, "+switch-master") for member in members]
    resp3 = [subscriber(world, member, "+switch-master", protocol=3) for member in members]
    unrelated = [subscriber(world, member, "news") for member in members]
    pingers = [world.client(member) for member in members]
    if planned:
        old.node.transfer(None)
    else:
        world.crash(old.id)
    for _ in range(100):
        assert [client.call("PING") for client in pingers] == [b"PONG"] * len(members)
        world.run(50_000)

    message = b" ".join([b"mymaster", *address(world, old), *address(world, world.primary(but=old.id))])
    for client in resp2 + resp3:
        assert client.replies == [[b"message", b"+switch-master", message]]
        assert client.raw[:1] == (b">" if client in resp3 else b"*")
    assert not any(client.replies for client in unrelated)
    assert not any(client.closed for client in resp2 + resp3 + unrelated + pingers)


def test_failure_and_return_of_a_follower_are_published(world: World) -> None:
    leader, (other, failed) = world.primary(), followers(world)
    clients = [subscriber(world, member, *INSTANCE_CHANNELS) for member in (leader, other)]
    for channel, change in (("+sdown", partial(world.isolate, failed.id)), ("-sdown", world.heal)):
        change()
        world.run(8 * SECOND)
        expected = [event(world, channel, role, failed, leader) for role in ("slave", "sentinel")]
        assert [received(client) for client in clients] == [expected] * 2


def test_planned_failover_announces_both_replicas_on_every_node(world: World) -> None:
    old = world.primary()
    world.run(SECOND // 10)  # a node publishes the changes after its first tick with a leader
    clients = [subscriber(world, member, *INSTANCE_CHANNELS) for member in world.members.values()]
    old.node.transfer(None)
    world.run(10 * SECOND)
    new = world.primary(but=old.id)
    expected = sorted(event(world, "+slave", "slave", member, new) for member in followers(world))
    assert [sorted(received(client)) for client in clients] == [expected] * 3


def test_silent_former_leader_is_never_offered_as_a_replica(world: World) -> None:
    old, survivors = world.primary(), followers(world)
    clients = [subscriber(world, member, *INSTANCE_CHANNELS) for member in survivors]
    world.isolate(old.id)
    world.run_until(lambda: all(client.replies for client in clients))
    new = world.primary(but=old.id)
    (replica,) = [member for member in survivors if member is not new]
    assert [received(client) for client in clients] == [[event(world, "+slave", "slave", replica, new)]] * 2
    assert [replica_flags(world, member, old) for member in survivors] == [b"slave,disconnected"] * 2

    world.run(8 * SECOND)
    changes = (("+slave", "slave"), ("+sdown", "slave"), ("+sdown", "sentinel"))
    expected = [event(world, channel, role, old, new) for channel, role in changes]
    assert [received(client) for client in clients] == [expected] * 2

    world.heal()
    world.run(10 * SECOND)
    assert [replica_flags(world, member, old) for member in survivors] == [b"slave"] * 2
    for client in clients:
        assert event(world, "-sdown", "sentinel", old, new) in received(client)


def test_previous_leader_is_reported_at_once_during_an_election(world: World) -> None:
    old, survivor = world.primary(), followers(world)[0]
    world.crash(old.id)
    world.run_until(lambda: survivor.node.raft.leader is None)
    client = world.client(survivor)
    client.connection.receive(b"SENTINEL GET-MASTER-ADDR-BY-NAME mymaster\r\n")
    world.run_until(lambda: bool(client.replies), 100)
    assert client.replies == [address(world, old)]


@pytest.mark.parametrize("role", ["leader", "follower"])
def test_isolated_node_fails_visibly_until_it_is_reconnected(world: World, role: str) -> None:
    member = world.primary() if role == "leader" else followers(world)[0]
    subscribed = subscriber(world, member, "news")
    blocked, reader, prober = (world.client(member) for _ in range(3))
    blocked.send("BLPOP", "queue", 0)
    world.run(SECOND)
    world.isolate(member.id)
    world.run(4 * SECOND)

    assert subscribed.closed
    if role == "leader":  # its own engine may have popped an element
        assert [text_code(reply) for reply in blocked.replies] == ["INDOUBT"]
    else:
        assert blocked.closed
    assert text_code(prober.call("PING")) == "LOADING"
    assert text_code(prober.call("SENTINEL", "MASTERS", within_us=1_000)) == "LOADING"
    for subcommand in ("GET-MASTER-ADDR-BY-NAME", "SLAVES"):
        assert text_code(prober.call("SENTINEL", subcommand, "mymaster", within_us=1_000)) == "IDONTKNOW"
    assert text_code(prober.call("SENTINEL", "CKQUORUM", "mymaster")) == "NOQUORUM"
    newcomer = world.client(member)
    newcomer.connection.receive(b"HELLO 3\r\nECHO behind\r\n")
    world.run_until(lambda: newcomer.closed, 1_000)
    assert [text_code(reply) for reply in newcomer.replies] == ["LOADING", "LOADING"]
    assert not reader.closed
    reader.connection.receive(b"GET k\r\nSET k 1\r\n")
    world.run_until(lambda: reader.closed)
    assert [text_code(reply) for reply in reader.replies] == ["LOADING", "LOADING"]

    world.heal()
    world.run(3 * SECOND)
    assert prober.call("PING") == b"PONG" and prober.call("GET", "k") is None
    assert prober.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster") == address(world, world.primary())


def test_former_leader_does_not_send_clients_to_itself(world: World) -> None:
    old = world.primary()
    world.isolate(old.id)
    world.run_until(lambda: not old.node.raft.is_leader)
    client = world.client(old)
    assert text_code(client.call("SENTINEL", "GET-MASTER-ADDR-BY-NAME", "mymaster")) == "IDONTKNOW"
    assert client.call("PING") == b"PONG", "it may be a short election"
