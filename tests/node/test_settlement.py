"""Writes that a follower has forwarded take effect exactly once, and get their replies, whenever the primary
is lost. Whole nodes on virtual time, on both data paths."""

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.forwarder.resumption import RESENDS_MAX
from azimuth.cluster.node.settlement import record_search, recorder
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.sim.model.replies import Refused
from tests.node.plain_world import SECOND, PlainWorld
from tests.support.node_world import (
    Client,
    FrontLane,
    FrontTransport,
    Member,
    World,
    connection_of,
    text,
    text_code,
    transport_of,
)
from tests.support.unbound import leave_connections_unbound

pytestmark = pytest.mark.nightly

KEY = b"0123456789abcdef"
# From before a command leaves its follower until after its reply is back.
MOMENTS_US = [0, 60, 200, 700, 1_400, 2_200, 3_000, 6_000]


@pytest.fixture(autouse=True, params=["python"] if native.core is None else ["native", "python"])
def path_of_commands(request, monkeypatch):
    monkeypatch.setattr(World, "native", request.param == "native")


def started(seed: int = 0) -> tuple[PlainWorld, Member, list[Member]]:
    world = PlainWorld(seed)
    world.primary()
    world.converge()
    primary = world.primary()
    return world, primary, [member for _, member in sorted(world.members.items()) if member is not primary]


def connected(world: PlainWorld, member: Member) -> Client:
    client = world.client(member)
    assert client.call("GET", "nothing") is None
    client.replies.clear()
    return client


def send_all(client: Client, *commands: tuple) -> None:
    client.connection.receive(b"".join(map(hiredis.pack_command, commands)))


def await_replies(world: PlainWorld, client: Client, count: int) -> list:
    world.run_until(lambda: len(client.replies) >= count or client.closed)
    assert not client.closed
    return client.replies


def commit_without_reply(world: PlainWorld, primary: Member, client: Client, *commands: tuple) -> None:
    """Let the commands commit while the primary's replies to forwarders are lost."""
    for session in primary.node.clients.sessions.values():
        transport_of(session).write = lambda data: None
    before = primary.node.replica.commit_offset
    send_all(client, *commands)
    world.run_until(lambda: primary.node.replica.commit_offset > before)
    world.run(20_000)
    assert not client.replies


FAULTS = {
    "crash": lambda world, primary: world.crash(primary.id),
    "pause": lambda world, primary: world.pause(primary.id),
    "isolation": lambda world, primary: world.isolate(primary.id),
    "engine": lambda world, primary: primary.node.on_died("killed by the test"),
    "planned": lambda world, primary: primary.node.transfer(None),
}


@pytest.mark.parametrize("fault", FAULTS)
def test_pipelines_and_transactions_take_effect_once_at_any_moment_of_a_fault(fault):
    for seed, moment_us in enumerate(MOMENTS_US):
        world, primary, others = started(seed)
        first, second = (connected(world, member) for member in others)
        send_all(first, ("INCR", "a"), ("GET", "a"), ("INCR", "a"), ("PING",), ("GET", "a"), ("INCR", "a"))
        send_all(second, *[("MULTI",), ("INCR", "b"), ("GET", "b"), ("EXEC",)] * 2)
        world.run(moment_us)
        FAULTS[fault](world, primary)
        assert await_replies(world, first, 6) == [1, b"1", 2, b"PONG", b"2", 3]
        assert await_replies(world, second, 8)[3::4] == [[1, b"1"], [2, b"2"]]
        assert [first.call("GET", key) for key in "ab"] == [b"3", b"2"]


@pytest.mark.parametrize("fault", FAULTS)
def test_blocked_pop_gets_its_element_once_at_any_moment_of_a_fault(fault):
    for seed, moment_us in enumerate(MOMENTS_US):
        world, primary, others = started(seed)
        consumer, idle, producer = (connected(world, others[place]) for place in (0, 1, 1))
        consumer.send("BLPOP", "jobs", 0)
        idle.send("BLPOP", "other", 0)
        world.run(10_000)
        producer.send("RPUSH", "jobs", "first", "second")
        world.run(moment_us)
        FAULTS[fault](world, primary)
        assert await_replies(world, producer, 1) == [2]
        assert await_replies(world, consumer, 1) == [[b"jobs", b"first"]]
        assert producer.call("LRANGE", "jobs", 0, -1) == [b"second"]
        producer.call("RPUSH", "other", "x")
        assert await_replies(world, idle, 1) == [[b"other", b"x"]]


def test_committed_write_gets_its_recorded_reply_in_the_clients_database_and_protocol():
    world, primary, others = started()
    client = connected(world, others[0])
    client.call("SELECT", 3)
    client.call("HELLO", 3)
    client.call("SET", "n", 41)
    client.replies.clear()
    commit_without_reply(world, primary, client, ("INCR", "n"), ("GET", "none"), ("INCR", "n"))
    client.raw = b""
    world.pause(primary.id)
    send_all(client, ("GET", "none"), ("INCR", "n"))
    await_replies(world, client, 5)
    assert client.raw == b":42\r\n_\r\n:43\r\n_\r\n:44\r\n"


def test_read_before_a_committed_write_does_not_see_that_write():
    for moment_us in MOMENTS_US:
        world, primary, others = started()
        client = connected(world, others[0])
        send_all(client, ("GET", "n"), ("INCR", "n"))
        world.run(moment_us)
        world.crash(primary.id)
        assert await_replies(world, client, 2) == [None, 1]


@pytest.mark.parametrize("is_committed", [False, True])
def test_watched_transaction_is_never_sent_again(is_committed):
    world, primary, others = started()
    client = connected(world, others[0])
    client.call("WATCH", "n")
    client.replies.clear()
    transaction = ("MULTI",), ("INCR", "n"), ("EXEC",)
    if is_committed:
        client.call("MULTI")
        client.call("INCR", "n")
        client.replies.clear()
        commit_without_reply(world, primary, client, ("EXEC",))
    else:
        world.pause(primary.id)
        send_all(client, *transaction)
    world.crash(primary.id)
    assert await_replies(world, client, 1 if is_committed else 3)[-1] == ([1] if is_committed else None)
    assert client.call("GET", "n") == (b"1" if is_committed else None)


def test_lost_watch_fails_the_next_transaction():
    world, primary, others = started()
    client = connected(world, others[0])
    world.pause(primary.id)
    send_all(client, ("WATCH", "n"), ("GET", "n"))
    assert await_replies(world, client, 2) == [b"OK", None]
    send_all(client, ("MULTI",), ("INCR", "n"), ("EXEC",))
    assert await_replies(world, client, 5)[-1] is None


def test_lost_watch_fails_a_transaction_that_arrives_when_its_follower_has_just_taken_over():
    world, primary, others = started()
    clients = {member.id: connected(world, member) for member in others}
    world.pause(primary.id)
    for client in clients.values():
        send_all(client, ("WATCH", "n"), ("INCR", "n"))
    world.run_until(lambda: any(member.node.is_primary for member in others))
    client = next(clients[member.id] for member in others if member.node.is_primary)
    send_all(client, ("MULTI",), ("SET", "n", "unguarded"), ("EXEC",))
    assert await_replies(world, client, 5)[-1] is None


def test_unsent_transaction_with_a_server_command_fails_after_its_watch_is_lost():
    world, primary, others = started()
    clients = [connected(world, member) for member in others]
    world.pause(primary.id)
    for number, client in enumerate(clients):
        send_all(client, ("WATCH", number), ("INCR", number), ("MULTI",), ("SCRIPT", "FLUSH"), ("EXEC",))
    for client in clients:
        assert await_replies(world, client, 5) == [b"OK", 1, b"OK", b"QUEUED", None]


def test_write_is_settled_when_only_its_connection_breaks():
    world, primary, others = started()
    client = connected(world, others[0])
    commit_without_reply(world, primary, client, ("INCR", "n"))
    client.session.lanes.dedicated.leave()
    assert await_replies(world, client, 1) == [1]
    assert client.call("GET", "n") == b"1" and world.primary() is primary


def test_write_that_is_still_on_its_way_cannot_run_after_it_was_settled():
    world, primary, others = started()
    client = connected(world, others[0])
    (bound,) = primary.node.clients.sessions.values()
    delayed, receive = [], connection_of(bound).receive
    connection_of(bound).receive = delayed.append
    transport_of(bound)._lane.close = lambda: None  # the primary does not notice the close
    client.send("INCR", "n")
    world.run_until(lambda: bool(delayed))
    client.session.lanes.dedicated.leave()
    assert await_replies(world, client, 1) == [1]
    receive(b"".join(delayed))
    world.run(SECOND)
    assert client.call("GET", "n") == b"1"


def test_command_that_changes_more_than_data_stays_in_doubt():
    world, primary, others = started()
    client = connected(world, others[0])
    client.call("CLIENT", "CAPA", "indoubt")
    client.send("SCRIPT", "FLUSH")
    world.run(20)
    world.crash(primary.id)
    world.run(3 * SECOND)
    assert text_code(client.replies[-1]) == "INDOUBT" and not client.closed


def test_write_stays_in_doubt_without_a_new_primary():
    world, primary, others = started()
    client = connected(world, others[0])
    world.pause(primary.id)
    world.crash(others[1].id)
    client.send("INCR", "n")
    world.run(5 * SECOND)
    assert list(map(text_code, client.replies)) == ["INDOUBT"] and not client.closed


def test_settlement_waits_for_an_answer_at_least_as_long_as_for_a_primary(monkeypatch):
    monkeypatch.setattr("azimuth.cluster.forwarder.settler.SETTLE_US_MAX", 1)
    monkeypatch.setattr("azimuth.cluster.forwarder.settler.CONNECTING_MAX", 1)
    world, primary, others = started()
    clients = [connected(world, others[0]) for _ in range(20)]
    world.pause(primary.id)
    for number, client in enumerate(clients):
        client.send("INCR", f"n{number}")
    world.run(1_000)
    world.crash(primary.id)
    world.run(3 * SECOND)
    assert [client.replies for client in clients] == [[1]] * 20


def test_write_of_a_client_that_has_gone_is_not_sent_again():
    world, primary, others = started()
    client = connected(world, others[0])
    world.pause(primary.id)
    client.send("INCR", "n")
    world.run(1_000)
    world.crash(primary.id)
    world.run(10_000)
    client.connection.end_of_input()
    world.run(3 * SECOND)
    assert world.client(others[0]).call("GET", "n") is None


def test_write_that_ends_each_engine_is_not_sent_forever():
    world, _, others = started()
    client = connected(world, others[0])
    executions = []

    def crash_engine_on_incr(member: Member) -> None:
        open_lane = member.engine.open_lane

        def open_watched_lane(on_data, on_closed):
            lane = open_lane(on_data, on_closed)
            write = lane.write

            def write_or_crash(data):
                if b"INCR" not in data:
                    return write(data)
                executions.append(member.id)
                return member.host.call_soon(lambda: member.node.on_died("crashed by INCR"))

            lane.write = write_or_crash
            return lane

        member.engine.open_lane = open_watched_lane
        member.node.lose_lanes()

    for member in world.members.values():
        crash_engine_on_incr(member)
    world.run(SECOND)
    client.call("GET", "n")
    client.send("INCR", "n")
    world.run(10 * SECOND)
    assert text_code(client.replies[-1]) == "REFUSED" and not client.closed
    assert len(executions) == 1 + RESENDS_MAX


def test_pop_that_has_waited_longer_than_the_search_reaches_is_settled(monkeypatch):
    monkeypatch.setattr(record_search, "SEARCH_ENTRIES_MAX", 40)
    monkeypatch.setattr(recorder, "WAITING_ENTRIES", 10)
    world, primary, others = started()
    consumer, writer = connected(world, others[0]), world.client(primary)
    consumer.send("BLPOP", "jobs", 0)
    for _ in range(80):
        writer.call("INCR", "n")
        world.run(50_000)
    world.crash(primary.id)
    world.run(SECOND)
    assert world.client(others[1]).call("RPUSH", "jobs", "x") == 1
    assert await_replies(world, consumer, 1) == [[b"jobs", b"x"]]


def test_write_beyond_the_reach_of_the_search_stays_in_doubt(monkeypatch):
    monkeypatch.setattr(record_search, "SEARCH_ENTRIES_MAX", 10)
    world, primary, others = started()
    client = connected(world, others[0])
    commit_without_reply(world, primary, client, ("INCR", "n"))
    writer = world.client(primary)
    for _ in range(20):
        writer.call("INCR", "other")
    world.crash(primary.id)
    world.run(3 * SECOND)
    assert list(map(text_code, client.replies)) == ["INDOUBT"] and client.call("GET", "n") == b"1"


def test_records_of_writes_without_effects_do_not_pile_up(monkeypatch):
    monkeypatch.setattr(recorder, "IDLE_RECORDS_BYTES_MAX", 100)
    world, primary, others = started()
    client = connected(world, others[0])
    for _ in range(10):
        assert client.call("LPOP", "empty") is None
    world.run(SECOND)
    assert primary.node.ledger.unlogged_bytes <= 100


def kinds_in_log(member: Member) -> set[EntryKind]:
    raft = member.node.raft
    return {entry.kind for entry in raft.entries(raft.first_index, raft.last_index, 1 << 30)}


def test_directly_connected_clients_leave_no_records():
    world, primary, _ = started()
    assert world.client(primary).call("INCR", "n") == 1
    assert EntryKind.RECORD not in kinds_in_log(primary)


def test_restarted_nodes_settle_writes_while_a_member_is_down():
    world, primary, (follower, _) = started()
    for member in world.members:
        world.crash(member)
    world.start(primary.id)
    world.start(follower.id)
    if world.primary() is follower:
        primary, follower = follower, primary
    client = connected(world, follower)
    commit_without_reply(world, primary, client, ("INCR", "n"))
    world.crash(primary.id)
    world.start(primary.id)
    assert await_replies(world, client, 1) == [1] and client.call("GET", "n") == b"1"


def test_unsent_write_survives_the_loss_of_an_unbound_connection(monkeypatch):
    leave_connections_unbound(monkeypatch)
    world, _, others = started()
    deliver, closed = FrontLane.deliver_reply, []

    def close_after_first_greeting(lane: FrontLane, data: bytes) -> None:
        deliver(lane, data)
        if b"+unbound" in data and not closed:
            closed.append(lane)
            FrontTransport(lane).close()

    monkeypatch.setattr(FrontLane, "deliver_reply", close_after_first_greeting)
    assert world.client(others[0]).call("INCR", "n") == 1 and closed


def test_leader_without_an_engine_binds_no_connection():
    world, primary, _ = started()
    primary.node.on_died("killed by the test")
    client = world.client(primary)
    send_all(client, ("AZIMUTH.SESSION", KEY))
    assert primary.node.raft.is_leader
    assert "not the shard's primary" in text(await_replies(world, client, 1)[0])


def test_only_data_commands_can_have_a_number():
    world, primary, _ = started()
    client = world.client(primary)
    assert client.call("AZIMUTH.SESSION", KEY).startswith(b"bound ")
    assert "bound already" in text(world.client(primary).call("AZIMUTH.SESSION", KEY))
    client.replies.clear()
    send_all(
        client,
        ("AZIMUTH.NEXT", 1),
        ("SCRIPT", "FLUSH"),
        ("MULTI",),
        ("SCRIPT", "FLUSH"),
        ("AZIMUTH.NEXT", 3),
        ("EXEC",),
    )
    replies = await_replies(world, client, 4)
    assert "have a number" in text(replies[0]) and "have a number" in text(replies[3])


def test_a_follower_neither_binds_nor_settles():
    world, _, others = started()
    client = world.client(others[0])
    assert "not the shard's primary" in text(client.call("AZIMUTH.SESSION", KEY))
    assert "not the shard's primary" in text(client.call("AZIMUTH.SETTLE", KEY, 1, 0, 1))
    assert "16 bytes" in text(client.call("AZIMUTH.SETTLE", "short", 1, 0, 1))
    assert "not an integer" in text(client.call("AZIMUTH.SETTLE", KEY, 1, 0, "x"))


def test_commits_continue_after_a_script_has_kept_the_engine_from_reporting_an_offset(monkeypatch):
    world, primary, others = started()
    first, second = (connected(world, member) for member in others)
    direct = world.client(primary)
    direct.call("SELECT", 1)  # so that it uses another lane
    direct.call("INCR", "n")
    refusals = []

    def refuse_role():
        refusals.append(world.now)
        return Refused("BUSY Valkey is busy running a script.")

    monkeypatch.setattr(primary.node.clients.lanes, "ask_boundaries", lambda: None)
    with monkeypatch.context() as during_script:
        during_script.setattr(primary.engine, "role", refuse_role)
        first.send("INCR", "a")
        world.run_until(lambda: bool(refusals))
    direct.send("INCR", "n")
    world.run(200)
    second.send("INCR", "b")
    world.run(200)
    monkeypatch.undo()
    assert await_replies(world, first, 1) == await_replies(world, second, 1) == [1]
    assert await_replies(world, direct, 3)[-1] == 2


def test_write_is_settled_if_its_connection_breaks_while_a_script_keeps_the_engine_busy(monkeypatch):
    world, primary, others = started()
    client, refusals = connected(world, others[0]), []

    def refuse_role():
        refusals.append(world.now)
        return Refused("BUSY Valkey is busy running a script.")

    with monkeypatch.context() as during_script:
        during_script.setattr(primary.engine, "role", refuse_role)
        client.send("INCR", "n")
        world.run_until(lambda: bool(refusals))
        client.session.lanes.dedicated.leave()
        world.run(SECOND // 10)
    assert await_replies(world, client, 1) == [1]
    assert client.call("GET", "n") == b"1"


def test_command_is_sent_again_in_the_protocol_that_was_chosen_after_a_watch():
    world, primary, others = started()
    client = connected(world, others[0])
    client.call("WATCH", "n")
    client.call("HELLO", 3)
    client.call("UNWATCH")
    client.replies.clear()
    client.raw = b""
    world.pause(primary.id)
    send_all(client, ("INCR", "n"), ("GET", "none"))
    await_replies(world, client, 2)
    assert client.raw == b":1\r\n_\r\n"


@pytest.mark.parametrize("path_of_commands", ["python"], indirect=True)
def test_commits_continue_while_a_pop_blocks_that_a_busy_engine_had_refused(monkeypatch):
    world, primary, others = started()
    consumer, direct = connected(world, others[0]), world.client(primary)
    assert consumer.call("BLPOP", "jobs", "0.01") is None
    (bound,) = (one for one in primary.node.clients.sessions.values() if one.pipeline.binding)
    busy = b"-BUSY Valkey is busy running a script.\r\n"
    lane = bound.lanes.dedicated
    monkeypatch.setattr(lane._lane, "write", lambda data: world.at(world.now, lambda: lane.on_data(busy * 2)))
    monkeypatch.setattr(primary.node.clients.lanes, "ask_boundaries", lambda: None)
    assert text_code(consumer.call("BLPOP", "jobs", 0)) == "BUSY"
    monkeypatch.undo()
    consumer.send("BLPOP", "jobs", 0)
    world.run(200)
    assert direct.call("INCR", "n") == 1


def test_commands_are_settled_if_the_lanes_are_lost_before_the_engine_is_known_to_be_dead():
    for seed, moment_us in enumerate(range(50, 3_000, 250)):
        world, primary, others = started(seed)
        consumer, writer = (connected(world, member) for member in others)
        consumer.send("BLPOP", "jobs", 0)
        direct = world.client(primary)
        world.run(10_000)
        for _ in range(2):  # so that effects wait behind an entry in flight
            direct.send("INCR", "other")
            world.run(50)
        writer.send("INCR", "n")
        world.run(moment_us)
        primary.engine.later = lambda act: None
        primary.node.lose_lanes()
        world.run(20_000)
        del primary.engine.later
        primary.node.on_died("killed by the test")
        assert await_replies(world, writer, 1) == [1]
        assert writer.call("GET", "n") == b"1" and writer.call("RPUSH", "jobs", "x") == 1
        assert await_replies(world, consumer, 1) == [[b"jobs", b"x"]]


def test_write_stays_in_doubt_if_its_lane_is_lost_and_the_engine_has_run_it(monkeypatch):
    world, primary, others = started()
    client = connected(world, others[0])

    def lose_lanes_instead_of_role():
        monkeypatch.undo()
        primary.node.lose_lanes()

    monkeypatch.setattr(primary.engine, "role", lose_lanes_instead_of_role)
    client.send("INCR", "n")
    world.run(3 * SECOND)
    assert list(map(text_code, client.replies)) == ["INDOUBT"]
    assert client.call("INCR", "n") == 2


def test_replies_that_arrive_together_with_the_end_of_the_binding_are_delivered():
    world, primary, others = started()
    client, written = connected(world, others[0]), []
    (bound,) = (one for one in primary.node.clients.sessions.values() if one.pipeline.binding is not None)
    transport = transport_of(bound)
    write, transport.write = transport.write, written.append
    send_all(client, ("INCR", "a"), ("SELECT", 1), ("INCR", "a"))
    world.run(50_000)
    transport.write = lambda data: write(b"".join(written) + data)
    primary.node.on_died("killed by the test")
    assert await_replies(world, client, 3) == [1, b"OK", 1]


def test_pipeline_has_no_effect_after_its_first_command_gets_loading():
    world, primary, others = started()
    client = connected(world, others[0])
    world.crash(primary.id)
    world.pause(others[1].id)
    world.run(SECOND // 10)
    send_all(client, *[("INCR", "a")] * 3)
    world.run_until(lambda: bool(client.replies))
    world.resume(others[1].id)
    assert list(map(text_code, await_replies(world, client, 3))) == ["LOADING"] * 3
    assert client.call("INCR", "a") == 1
