"""A plain cluster looks like one standalone Redis on every node. Whole nodes on virtual time."""

import hiredis
import pytest

from azimuth.cluster.front.session.session import READ_RETRIES_MAX
from tests.node.plain_world import SECOND, PlainWorld
from tests.support.node_world import Client, Member, text_code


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


def test_keys_of_different_slots_can_be_combined_on_every_node(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    direct = world.client(primary)
    for one in (client, direct):
        assert one.call("MSET", "a", 1, "b", 2) == b"OK"
        assert one.call("DEL", "a", "b", "c") == 2
        one.call("MSET", "a", 1, "b", 2)
        assert one.call("MULTI") == b"OK"
        assert one.call("INCR", "a") == one.call("INCR", "b") == b"QUEUED"
        assert one.call("EXEC") == [2, 3]


def test_client_has_the_same_id_and_name_on_all_nodes(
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


def test_idle_client_stays_connected_when_the_leader_crashes(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    subscriber, waiting = world.client(others[1]), world.client(others[1])
    client.call("SET", "k", 1)
    subscriber.call("SUBSCRIBE", "ch")
    waiting.send("BLPOP", "list", 0)
    world.run(SECOND)
    world.crash(primary.id)
    world.run(10_000)
    assert client.call("INCR", "k") == 2
    client.call("RPUSH", "list", "x")
    world.run(SECOND)
    assert waiting.replies == [[b"list", b"x"]]
    assert client.call("PUBLISH", "ch", "m") == 1
    world.run(SECOND)
    assert subscriber.replies[-1] == [b"message", b"ch", b"m"]
    assert not client.closed and not subscriber.closed


def test_reads_are_retried_at_the_new_leader(world: PlainWorld, client: Client, primary: Member) -> None:
    client.call("MSET", "a", 1, "b", 2)
    for key in ("a", "b", "a"):
        client.send("GET", key)
    world.crash(primary.id)
    client.send("GET", "b")
    world.run(SECOND)
    assert client.replies == [b"OK", b"1", b"2", b"1", b"2"]


def test_read_that_ends_each_leader_is_not_retried_forever(world: PlainWorld, client: Client) -> None:
    client.call("SET", "a", 1)
    for _ in range(READ_RETRIES_MAX + 1):  # each reply renews the retries
        client.send("GET", "a")
        client.session.lanes_lost()
        world.run(SECOND)
    assert client.replies[1:] == [b"1"] * (READ_RETRIES_MAX + 1)

    client.replies.clear()
    client.send("GET", "a")
    if not client.session.replies:  # the native path has sent it, and leaves the retries to Python
        client.session.lanes_lost()
    for _ in range(READ_RETRIES_MAX + 1):
        world.run_until(lambda: bool(client.session.replies))
        assert not client.closed
        client.session.lanes_lost()
    assert [text_code(reply) for reply in client.replies] == ["REFUSED"] and not client.closed


def test_read_only_transaction_is_retried_at_the_new_leader(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    client.call("MSET", "a", 1, "b", 2)
    for words in (("MULTI",), ("GET", "a"), ("GET", "b"), ("EXEC",)):
        client.send(*words)
    world.crash(primary.id)
    client.send("GET", "a")
    world.run(SECOND)
    assert client.replies == [b"OK", b"OK", b"QUEUED", b"QUEUED", [b"1", b"2"], b"1"]


def test_client_gets_loading_while_there_is_no_leader(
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


def test_only_nodes_can_introduce_a_forwarded_client(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    reply = world.client(primary).call("AZIMUTH.CLIENT", "guess", 7, "1.2.3.4:5", "", "", "")
    assert str(reply).startswith("ERR unknown command")


def test_clients_can_be_listed_and_killed_from_every_node(
    world: PlainWorld, client: Client, primary: Member, others: list[Member]
) -> None:
    """This includes clients that have not been forwarded yet, and clients of a third node."""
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


def test_cluster_commands_report_that_cluster_mode_is_disabled(client: Client) -> None:
    for words in (("CLUSTER", "NODES"), ("CLUSTER", "SLOTS"), ("ASKING",)):
        assert str(client.call(*words)) == "ERR This instance has cluster support disabled"


def test_client_with_indoubt_capability_gets_the_error_and_stays_connected(
    world: PlainWorld, client: Client, primary: Member
) -> None:
    assert client.call("CLIENT", "CAPA", "indoubt") == b"OK"
    client.call("SET", "k", 1)
    client.send("SCRIPT", "FLUSH")  # which is not settled
    world.run(20)
    world.crash(primary.id)
    world.run(SECOND)
    assert not client.closed and text_code(client.replies[-1]) == "INDOUBT"
    assert client.call("GET", "k") == b"1"


def test_transaction_continues_if_the_engine_dies_during_the_probe_for_a_queued_command(
    world: PlainWorld, primary: Member
) -> None:
    direct = world.client(primary)
    direct.call("MULTI")
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    primary.node.clients.update_native_path()
    for _ in range(4):  # the failure of each probe starts the next, while the node handles the engine's death
        direct.send("INCR", "a")
    direct.let_node_read()
    assert direct.session.pending_request is not None
    primary.node.replica.on_died("killed")
    primary.engine.busy_reply = b""
    world.run(SECOND)
    assert not direct.closed and direct.replies[-4:] == [b"QUEUED"] * 4
    assert direct.call("EXEC") == [1, 2, 3, 4]


def test_pop_runs_if_the_engine_dies_during_the_check_of_its_size(world: PlainWorld, primary: Member) -> None:
    direct = world.client(primary)
    direct.call("SADD", "set", "x")
    direct.send("SPOP", "set", 2)
    direct.let_node_read()
    assert direct.session.pending_request is not None
    primary.node.replica.on_died("killed")
    world.run(SECOND)
    assert not direct.closed and direct.replies[-1] == [b"x"]


def test_exec_aborts_if_a_script_keeps_the_leader_busy(client: Client, primary: Member) -> None:
    client.call("MULTI")
    assert client.call("INCR", "a") == b"QUEUED"
    primary.engine.busy_reply = b"-BUSY a script runs\r\n"
    primary.node.clients.update_native_path()
    assert str(client.call("EXEC")).startswith("EXECABORT ")
    primary.engine.busy_reply = b""
    assert client.call("GET", "a") is None
