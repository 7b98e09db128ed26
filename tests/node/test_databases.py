"""A plain cluster has several databases, like a standalone Redis. Whole nodes on virtual time."""

import pytest

from azimuth.cluster.engine.protocol import DATABASES
from tests.node.plain_world import SECOND, PlainWorld
from tests.support.node_world import Client, Member, World

pytestmark = pytest.mark.nightly


@pytest.fixture
def world() -> World:
    found = PlainWorld()
    found.primary()
    found.converge()
    return found


@pytest.fixture
def primary(world: World) -> Member:
    return world.primary()


@pytest.fixture
def others(world: World, primary: Member) -> list[Member]:
    return [member for _, member in sorted(world.members.items()) if member is not primary]


def selected(world: World, member: Member, database: int) -> Client:
    client = world.client(member)
    assert client.call("SELECT", database) == b"OK"
    return client


def test_each_client_has_its_database_at_every_node(
    world: World, primary: Member, others: list[Member]
) -> None:
    for member in (primary, *others):
        clients = [selected(world, member, database) for database in (0, 1, 2, 1)]
        for client, value in zip(clients, "abcd", strict=True):
            assert client.call("SET", "k", value) == b"OK"
        assert [client.call("GET", "k") for client in clients] == [b"a", b"d", b"c", b"d"]
        assert [client.call("DBSIZE") for client in clients] == [1, 1, 1, 1]
    world.converge()


def test_client_switches_between_databases(world: World, primary: Member, others: list[Member]) -> None:
    """This also works in a pipeline, and on a dedicated lane."""
    for member in (primary, others[0]):
        client = world.client(member)
        for lane in ("shared", "own"):
            for words in (
                ("SELECT", 1),
                ("SET", "k", lane),
                ("SELECT", 2),
                ("GET", "k"),
                ("SELECT", 1),
                ("GET", "k"),
            ):
                client.send(*words)
            world.run(SECOND)
            assert client.replies[-6:] == [b"OK", b"OK", b"OK", None, b"OK", lane.encode()]
            client.call("RPUSH", "list", "x")
            assert client.call("BLPOP", "list", 0) == [b"list", b"x"]
        assert client.call("SELECT", 0) == b"OK"
        assert client.call("GET", "k") is None
        assert (
            str(client.call("SELECT", DATABASES))
            == str(client.call("SELECT", -1))
            == "ERR DB index is out of range"
        )
        assert str(client.call("SELECT", "x")) == "ERR value is not an integer or out of range"
        client.call("SELECT", 3)
        client.call("RESET")
        client.call("SET", "zero", 1)
        assert selected(world, member, 0).call("GET", "zero") == b"1"


def test_a_transaction_may_select(world: World, primary: Member, others: list[Member]) -> None:
    for member, protocol in ((primary, 2), (others[0], 2), (primary, 3), (others[0], 3)):
        client = selected(world, member, 1)
        client.call("HELLO", protocol)
        client.call("DEL", "k")
        words = [
            ("MULTI",),
            ("SET", "k", 1),
            ("SELECT", 2),
            ("SET", "k", 2),
            ("EXEC",),
            ("INCR", "k"),
            ("SELECT", 1),
        ]
        for each in (*words, ("INCR", "k")):
            client.send(*each)
        world.run(SECOND)
        assert client.replies[-4:] == [[b"OK", b"OK", b"OK"], 3, b"OK", 2]
        client.call("WATCH", "k")
        client.call("SELECT", 2)
        assert selected(world, member, 2).call("SET", "k", "other") == b"OK"
        client.call("MULTI")
        client.call("GET", "k")
        assert client.call("EXEC") == [b"other"], "another key has changed"
        client.call("WATCH", "k")
        selected(world, member, 2).call("SET", "k", "x")
        client.call("MULTI")
        client.call("SELECT", 5)
        assert client.call("EXEC") is None
        assert client.call("GET", "k") == b"x", "it was not executed"


def test_clients_stay_in_their_databases_when_the_leader_is_lost(
    world: World, primary: Member, others: list[Member]
) -> None:
    """This includes clients with a dedicated lane, and the data of an engine that is rebuilt."""
    clients = {database: selected(world, others[0], database) for database in (0, 1, 7)}
    blocked = selected(world, others[1], 7)
    for database, client in clients.items():
        assert client.call("SET", "k", database) == b"OK"
    clients[7].call("WATCH", "other")
    assert clients[7].call("APPEND", "k", "!") == 2
    world.crash(primary.id)
    world.run(SECOND)
    for database, client in clients.items():
        assert client.call("APPEND", "k", "?") == (3 if database == 7 else 2)
    world.start(primary.id)
    world.converge()
    leader = world.primary()
    others = [member for _, member in sorted(world.members.items()) if member is not leader]
    leader.node.transfer(primary.id if leader is not primary else others[0].id)
    world.run(2 * SECOND)
    world.converge()
    assert clients[7].call("GET", "k") == b"7!?" and clients[1].call("GET", "k") == b"1?"
    blocked.send("BLPOP", "list", 0)
    world.run(SECOND)
    clients[1].call("RPUSH", "list", "one")
    clients[7].call("RPUSH", "list", "seven")
    world.run(SECOND)
    assert blocked.replies[-1] == [b"list", b"seven"]


def test_client_list_shows_and_filters_by_database(
    world: World, primary: Member, others: list[Member]
) -> None:
    one, two = selected(world, primary, 1), selected(world, others[0], 2)
    two.call("GET", "k")
    for client in (one, two):
        seen = client.call("CLIENT", "LIST", "DB", 2)
        assert isinstance(seen, bytes) and seen.count(b" db=") == seen.count(b" db=2 ") == 1
    assert (
        str(one.call("CLIENT", "LIST", "DB", DATABASES))
        == f"ERR DB number should be between 0 and {DATABASES - 1}"
    )


def test_a_cluster_has_one_database() -> None:
    world = World()
    client = world.client(world.primary())
    assert client.call("SELECT", 0) == b"OK"
    assert "there is only database 0" in str(client.call("SELECT", 1))
    client.call("MULTI")
    client.call("SELECT", 1)
    client.call("SET", "k", 1)
    refused, done = client.call("EXEC")  # type: ignore[misc]
    assert "there is only database 0" in str(refused) and done == b"OK"
    assert world.client(world.primary()).call("GET", "k") == b"1"


def test_feed_resumes_in_the_right_database_after_a_brief_promotion(
    world: World, primary: Member, others: list[Member]
) -> None:
    """A promoted engine forgets the stream's current database, and relies on the next primary's SELECT. But
    the next effects may come from the previous primary."""
    client = selected(world, primary, 3)
    client.call("SET", "k", "a")
    world.run(SECOND)
    world.isolate(primary.id)
    client.send("APPEND", "k", "b")
    raft = primary.node.raft
    world.run_until(lambda: raft.last_index > raft.commit_index)
    world.run_until(lambda: any(member.node.raft.is_leader for member in others))
    leader = next(member for member in others if member.node.raft.is_leader)
    world.heal()
    world.isolate(leader.id)  # before the other nodes learn of this leader
    # It has the last write, so it wins
    world.run_until(lambda: raft.is_leader and raft.term > leader.node.raft.term)
    world.heal()
    world.converge()
    for member in (primary, *others):
        assert selected(world, member, 3).call("GET", "k") == b"ab"
    assert selected(world, primary, 0).call("DBSIZE") == 0
