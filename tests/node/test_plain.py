"""A plain cluster: to its clients one Redis, whichever node they ask. Whole nodes on virtual time."""

import hiredis
import pytest

from tests.support.node_world import Client, Member, World, text_code

SECOND = 1_000_000


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> PlainWorld:
    found = PlainWorld()
    found.primary()
    found.converge()
    return found


@pytest.fixture
def primary(world: PlainWorld) -> Member:
    return world.primary()


@pytest.fixture
def others(world: PlainWorld, primary: Member) -> list[Member]:
    return [member for _, member in sorted(world.members.items()) if member is not primary]


@pytest.fixture
def client(world: PlainWorld, others: list[Member]) -> Client:
    return world.client(others[0])


def test_any_keys_go_together_at_every_node(world: PlainWorld, client: Client, primary: Member) -> None:
    direct = world.client(primary)
    for one in (client, direct):
        assert one.call("MSET", "a", 1, "b", 2) == b"OK"
        assert one.call("DEL", "a", "b", "c") == 2
        one.call("MSET", "a", 1, "b", 2)
        assert one.call("MULTI") == b"OK"
        assert one.call("INCR", "a") == one.call("INCR", "b") == b"QUEUED"
        assert one.call("EXEC") == [2, 3]


def test_a_client_has_one_number_and_name_at_all_nodes(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    client.call("CLIENT", "SETNAME", "worker")
    number = client.call("CLIENT", "ID")
    client.call("GET", "k")
    seen = world.client(primary).call("CLIENT", "LIST")
    assert isinstance(seen, bytes) and b"id=%d addr=test:1" % number in seen and b"name=worker" in seen
    client.call("CLIENT", "SETNAME", "other")
    assert b"name=other" in client.call("CLIENT", "LIST")


def test_watch_and_blocking_commands_work_through_another_node(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    direct = world.client(primary)
    client.call("WATCH", "k")
    direct.call("SET", "k", 1)
    client.call("MULTI")
    client.call("GET", "k")
    assert client.call("EXEC") is None
    client.send("BLPOP", "list", 0)
    world.run(SECOND)
    direct.call("RPUSH", "list", "x")
    world.run(SECOND)
    assert client.replies[-1] == [b"list", b"x"]


def test_messages_reach_subscribers_at_every_node(
    world: PlainWorld, client: Client, others: list[Member]
) -> None:
    client.call("SUBSCRIBE", "ch")
    assert world.client(others[1]).call("PUBLISH", "ch", "m") == 1
    world.run(SECOND)
    assert client.replies[-1] == [b"message", b"ch", b"m"]


def test_a_client_that_waits_for_nothing_outlives_the_leader(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    """A client that waits is disconnected: programs that know no cluster know no other sign of doubt."""
    subscriber, waiting = world.client(others[1]), world.client(others[1])
    client.call("SET", "k", 1)
    subscriber.call("SUBSCRIBE", "ch")
    waiting.send("BLPOP", "list", 0)
    world.run(SECOND)
    world.crash(primary.id)
    world.run(10_000)
    assert client.call("INCR", "k") == 2
    assert waiting.closed and waiting.replies == []
    world.run(SECOND)
    assert client.call("PUBLISH", "ch", "m") == 1
    world.run(SECOND)
    assert subscriber.replies[-1] == [b"message", b"ch", b"m"]
    assert not client.closed and not subscriber.closed


def test_reads_are_said_again(world: PlainWorld, client: Client, primary: Member) -> None:
    client.call("MSET", "a", 1, "b", 2)
    for key in ("a", "b", "a"):
        client.send("GET", key)
    world.crash(primary.id)
    client.send("GET", "b")
    world.run(SECOND)
    assert client.replies == [b"OK", b"1", b"2", b"1", b"2"]


def test_so_is_a_transaction_that_only_reads(world: PlainWorld, client: Client, primary: Member) -> None:
    client.call("MSET", "a", 1, "b", 2)
    for words in (("MULTI",), ("GET", "a"), ("GET", "b"), ("EXEC",)):
        client.send(*words)
    world.crash(primary.id)
    client.send("GET", "a")
    world.run(SECOND)
    assert client.replies == [b"OK", b"OK", b"QUEUED", b"QUEUED", [b"1", b"2"], b"1"]


def test_without_a_leader_a_client_hears_that_it_may_come_again(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    world.crash(primary.id)
    world.crash(others[1].id)
    reply = client.call("SET", "k", 1)
    assert isinstance(reply, hiredis.ReplyError) and str(reply).startswith("LOADING ")


def test_a_planned_failover_leaves_no_client_in_doubt(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    clients = [client, world.client(others[1]), world.client(primary)]
    for target in (others[0], others[1], primary):
        for each in clients:
            for _ in range(50):
                each.send("INCR", "n")
        world.primary().node.transfer(target.id)
        for _ in range(20):
            world.run(5_000)
            for each in clients:
                each.send("INCR", "n")
        world.run(2 * SECOND)
        assert world.primary() is target
    replies = [reply for each in clients for reply in each.replies]
    assert sorted(replies) == list(range(1, 3 * 3 * 70 + 1))


def test_only_nodes_can_say_for_which_client_a_connection_is(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    reply = world.client(primary).call("AZIMUTH.CLIENT", "guess", 7, "1.2.3.4:5", "", "", "")
    assert str(reply).startswith("ERR unknown command")


def test_clients_are_listed_and_ended_from_every_node(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    """Also those that have said nothing yet, and those whose own node is a third one."""
    silent, elsewhere = world.client(others[0], "test:2"), world.client(others[1], "test:3")
    direct = world.client(primary, "test:4")
    for name, one in {"here": client, "silent": silent, "elsewhere": elsewhere}.items():
        one.call("CLIENT", "SETNAME", name)
    elsewhere.call("GET", "k")
    for asked in (client, direct):
        seen = asked.call("CLIENT", "LIST")
        assert isinstance(seen, bytes) and seen.count(b"name=elsewhere ") == 1
    assert client.call("CLIENT", "KILL", "NAME", "silent") == 1
    assert client.call("CLIENT", "KILL", "NAME", "elsewhere") == 1
    world.run(SECOND)
    assert silent.closed and elsewhere.closed and not client.closed
    assert client.call("CLIENT", "KILL", "ID", client.call("CLIENT", "ID"), "SKIPME", "no") == 1  # type: ignore[arg-type]
    world.run(SECOND)
    assert client.closed and not direct.closed


def test_a_transaction_may_subscribe_at_every_node(world: PlainWorld, client: Client) -> None:
    client.call("HELLO", 3)
    client.call("SUBSCRIBE", "a")
    client.call("MULTI")
    client.call("SUBSCRIBE", "b")
    client.call("PING")
    assert client.call("EXEC") == [[b"subscribe", b"b", 2], b"PONG"]
    client.send("PUBLISH", "b", "m")
    world.run(SECOND)
    assert client.replies[-2:] == [1, [b"message", b"b", b"m"]]


def test_libraries_hear_that_it_is_no_cluster(client: Client) -> None:
    for words in (("CLUSTER", "NODES"), ("CLUSTER", "SLOTS"), ("ASKING",)):
        assert str(client.call(*words)) == "ERR This instance has cluster support disabled"


def test_a_client_that_knows_the_error_for_doubt_hears_it_and_stays(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    assert client.call("CLIENT", "CAPA", "indoubt") == b"OK"
    client.call("SET", "k", 1)
    client.send("GET", "k")
    client.send("INCR", "k")
    world.crash(primary.id)
    world.run(SECOND)
    assert not client.closed and text_code(client.replies[-1]) == "INDOUBT"
    assert client.call("GET", "k") in (b"1", b"2")


def test_a_transaction_hears_at_exec_that_a_script_keeps_the_leader_busy(
    client: Client, primary: Member
) -> None:
    client.call("MULTI")
    assert client.call("INCR", "a") == b"QUEUED"
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    assert str(client.call("EXEC")).startswith("EXECABORT ")
    primary.engine.busy_reply = b""
    assert client.call("GET", "a") is None
