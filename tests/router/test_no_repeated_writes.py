"""A forwarder never makes a client library repeat a write that has run."""

from functools import partial

import pytest

from azimuth.cluster.front.protocol.resp import ParserLimits
from azimuth.cluster.front.session.outage_wait import REPLY_WAIT_US
from azimuth.cluster.node.settlement import record_search, retention
from azimuth.cluster.raft.messages import EntryKind
from azimuth.cluster.router import merged_replies
from azimuth.cluster.shard import ledger
from azimuth.cluster.shard.ledger import RECORDED_REPLY_BYTES_MAX, REPLY_LOST
from azimuth.cluster.shard.publications import COPY, messages_in
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.node.sharded_world import key_of
from tests.router.forwarders import FOLLOWERS, PATHS, ROUTERS, Forwarding, every_forwarder, every_router
from tests.router.router_world import SECOND, RouterClient, WorldRouter
from tests.support.node_world import text_code

pytestmark = pytest.mark.nightly

LARGE = b"x" * RECORDED_REPLY_BYTES_MAX
every_plain_forwarder = pytest.mark.parametrize("kind", [*FOLLOWERS, *ROUTERS[:-1]])


def commit_without_reply(setup: Forwarding, client: RouterClient, *commands: tuple) -> None:
    setup.delay_replies(100 * SECOND)
    client.send_all(*commands)
    setup.world.run(50_000)


def outcomes(client: RouterClient, count: int) -> list:
    """Wait for `count` replies or a disconnect, and return the replies with only the codes of errors."""
    client.world.run_until(lambda: len(client.replies) >= count or client.closed, 20 * SECOND)
    return [text_code(reply) or reply for reply in client.replies]


def lose_quorum(setup: Forwarding) -> None:
    setup.world.crash(setup.world.primary().id)
    setup.world.crash(setup.successor.id)


@every_forwarder
@pytest.mark.parametrize("size", [len(LARGE), 7 << 20])
def test_pop_keeps_its_large_element_in_a_failover(kind, size, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    key, client, value = setup.key, setup.client(), b"x" * size
    setup.client().pipeline(("RPUSH", key, value, "next"), ("SET", key + "large", LARGE))
    commit_without_reply(setup, client, ("LPOP", key), ("INCR", key + "n"), ("GET", key + "large"))
    setup.crash_primary()
    assert [reply == value or reply for reply in outcomes(client, 3)[:2]] == [True, 1]
    assert client.replies[2] == LARGE
    assert client.call("LRANGE", key, 0, -1) == [b"next"]


@every_forwarder
def test_value_above_the_size_of_a_command_reaches_its_client_in_a_failover(kind, monkeypatch):
    setup, piece = Forwarding(kind, monkeypatch), b"x" * (6 << 20)
    client = setup.client()
    for _ in range(3):
        client.call("APPEND", setup.key, piece)
    client.replies.clear()
    commit_without_reply(setup, client, ("GETDEL", setup.key))
    setup.world.run(6 * SECOND)  # large work delays the next election (node/grace.py)
    assert setup.client().call("EXISTS", setup.key) == 0
    setup.crash_primary()
    assert [reply == piece * 3 or reply[:40] for reply in outcomes(client, 1)] == [True]


def fill_lists(setup: Forwarding, values: list[bytes]) -> list[RouterClient]:
    """Push each value to a list of its own, and return a client for each."""
    for number, value in enumerate(values):
        assert setup.client().call("RPUSH", f"{setup.key}{number}", value, "next") == 2
    clients = [setup.client() for _ in values]
    setup.world.run(SECOND)
    return clients


@every_forwarder
def test_pops_keep_their_elements_although_their_replies_fill_several_entries(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    values = [bytes([65 + number]) * (7 << 20) for number in range(5)]
    clients = fill_lists(setup, values)
    monkeypatch.setattr(record_search, "SEARCH_BYTES_MAX", 16 << 20)
    setup.delay_replies(100 * SECOND)
    for number, client in enumerate(clients):
        client.send("LPOP", f"{setup.key}{number}")
    setup.world.run(6 * SECOND)  # large work delays the next election (node/grace.py)
    assert setup.client().call("LLEN", f"{setup.key}4") == 1
    setup.crash_primary()
    for number, client in enumerate(clients):
        assert [reply == values[number] or reply[:40] for reply in outcomes(client, 1)] == [True]
        assert client.call("LRANGE", f"{setup.key}{number}", 0, -1) == [b"next"]


@every_forwarder
def test_large_replies_of_later_commits_do_not_hide_an_earlier_one(kind, monkeypatch):
    setup, piece = Forwarding(kind, monkeypatch), b"x" * (9 << 19)
    clients = {f"{setup.key}{number}": setup.client() for number in range(3)}
    for key in [*clients, *clients]:
        setup.client().call("APPEND", key, piece)
    setup.world.run(SECOND)
    for module in (record_search, retention):
        monkeypatch.setattr(module, "SEARCH_BYTES_MAX", 16 << 20)
    setup.delay_replies(100 * SECOND)
    for key, client in clients.items():
        client.send("GETDEL", key)
        setup.world.run(SECOND // 2)
    setup.world.run(5 * SECOND)  # large work delays the next election (node/grace.py)
    assert [setup.client().call("EXISTS", key) for key in clients] == [0, 0, 0]
    setup.crash_primary()
    for client in clients.values():
        assert [reply == piece * 2 or reply[:40] for reply in outcomes(client, 1)] == [True]


@pytest.mark.parametrize("kind", ROUTERS[:-1])
def test_continued_records_do_not_count_if_their_effects_were_lost(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    values = [bytes([65 + number]) * (400 << 10) for number in range(4)]
    clients = fill_lists(setup, values)
    monkeypatch.setattr(ledger, "PART_BYTES_TARGET", 500 << 10)
    raft = setup.world.primary().node.raft
    propose = raft.propose
    raft.propose = lambda kind, payload: None if kind is EntryKind.EFFECTS else propose(kind, payload)
    before = raft.commit_index
    for number, client in enumerate(clients):
        client.send("LPOP", f"{setup.key}{number}")
    setup.world.run_until(lambda: raft.commit_index >= before + 2)
    setup.crash_primary()
    for number, client in enumerate(clients):
        assert [reply == values[number] for reply in outcomes(client, 1)] == [True]
        assert client.call("LRANGE", f"{setup.key}{number}", 0, -1) == [b"next"]


@every_forwarder
def test_read_whose_large_reply_is_lost_before_a_write_is_reported_as_executed(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    key, client = setup.key, setup.client()
    setup.client().call("SET", key, LARGE)
    commit_without_reply(setup, client, ("INCR", key + "n"), ("GET", key), ("INCR", key + "n"))
    setup.crash_primary()
    assert outcomes(client, 3) == [1, "EXECUTED", 2]


def break_links_before_large_reply(monkeypatch, kind: str, edit=lambda reply: reply) -> Forwarding:
    """Return a cluster whose forwarder loses its connections just before the engine's first large reply
    arrives. That reply passes through `edit`, and arrives in pieces."""
    open_lane, is_broken = ModelEngine.open_lane, False

    def open_delayed(engine, on_data, on_closed):
        due_us = 0

        def delay(data):
            nonlocal is_broken, due_us
            if not is_broken and b"x" * 16_000 in data:
                is_broken, due_us, data = True, setup.world.now + 5_000, edit(data)
                for session in list(setup.world.primary().node.clients.sessions.values()):
                    if session.farewell:
                        session.abort()
            if not due_us or setup.world.now > due_us:
                on_data(data)
                return
            for start in range(0, len(data), 100_000):
                due_us += 100
                setup.world.at(due_us, partial(on_data, data[start : start + 100_000]))

        return open_lane(engine, delay, on_closed)

    monkeypatch.setattr(ModelEngine, "open_lane", open_delayed)
    setup = Forwarding(kind, monkeypatch)
    return setup


@every_forwarder
@pytest.mark.parametrize("size", [20_000, 400_000, 900_000])
@pytest.mark.parametrize("is_transaction", [False, True])
def test_large_reply_is_recorded_although_its_connection_has_ended(kind, size, is_transaction, monkeypatch):
    setup = break_links_before_large_reply(monkeypatch, kind)
    key, client, value = setup.key, setup.client(), b"x" * size
    setup.client().call("RPUSH", key, value, "short", "next")
    commands = [("LPOP", key)] * 2
    expected = [value, b"short"]
    if is_transaction:
        commands = [("MULTI",), *commands, ("EXEC",)]
        expected = [b"OK", b"QUEUED", b"QUEUED", expected]
    client.send_all(*commands)
    assert outcomes(client, len(commands)) == expected
    assert client.call("LRANGE", key, 0, -1) == [b"next"]


@pytest.mark.parametrize("kind", FOLLOWERS)
@pytest.mark.parametrize("budget_mb", [512, 32])
def test_replies_to_a_connection_that_has_ended_are_recorded_within_the_budget(kind, budget_mb, monkeypatch):
    setup = break_links_before_large_reply(monkeypatch, kind)
    key, client, value = setup.key, setup.client(), b"x" * (7 << 20)
    node = setup.world.primary().node
    node.clients.memory_budget.bytes_max = node._recorder.commands.budget_bytes = budget_mb << 20
    for _ in range(5):
        setup.client().call("RPUSH", key, value)
    client.send_all(*[("LPOP", key)] * 5)
    replies = [reply == value or reply[:40] for reply in outcomes(client, 5)]
    assert replies[:2] == [True, True] and replies[4] == (budget_mb == 512 or "EXECUTED")
    assert client.call("EXISTS", key) == 0


@every_forwarder
def test_huge_error_keeps_its_code_although_its_connection_has_ended(kind, monkeypatch):
    setup = break_links_before_large_reply(monkeypatch, kind, lambda it: it.replace(b"$900000\r\n", b"-OWN "))
    client = setup.client()
    setup.client().call("RPUSH", setup.key, b"x" * 900_000)
    client.send("LPOP", setup.key)
    assert outcomes(client, 1) == ["OWN"]


@pytest.mark.parametrize(
    ("other", "code"), [(b"+OK\r\n", b"-EXECUTED"), (b"-CLUSTERDOWN x\r\n", b"-INDOUBT")]
)
def test_split_write_is_executed_only_if_all_its_parts_have_run(other, code):
    for replies in [other, REPLY_LOST], [REPLY_LOST, other]:
        assert merged_replies.merge(replies, merged_replies.first, "partly").startswith(code)


@every_forwarder
@pytest.mark.parametrize("is_committed", [False, True])
def test_flush_takes_effect_once(kind, is_committed, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, key, client = setup.world, setup.key, setup.client()
    direct = world.client(world.primary())
    direct.call("SET", key + "old", 1)
    if is_committed:
        commit_without_reply(setup, client, ("FLUSHALL",))
        direct.call("SET", key, 1)
        setup.crash_primary()
    else:
        world.pause(world.primary().id)
        client.send("FLUSHALL")
    assert outcomes(client, 1) == [b"OK"]
    assert client.call("MGET", key + "old", key) == [None, b"1" if is_committed else None]


@every_plain_forwarder
@pytest.mark.parametrize("is_pipelined", [False, True])
def test_outage_gives_refused_only_behind_a_write_of_the_same_pipeline(kind, is_pipelined, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client, write = setup.client(), b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"
    first = len(write) + 5 * is_pipelined
    client.connection.receive((write * 3)[:first])
    assert outcomes(client, 1) == [1]
    lose_quorum(setup)
    setup.world.run(50_000)
    client.connection.receive((write * 3)[first:])
    assert outcomes(client, 3) == [1, *["REFUSED" if is_pipelined else "LOADING"] * 2]
    if is_pipelined:
        assert text_code(client.call("INCR", "n")) == "LOADING"


@every_plain_forwarder
@pytest.mark.parametrize(
    ("sizes", "delay_s", "code"),
    [((6_000, 1), 2, "REFUSED"), ((1, 6_000), 2, "REFUSED"), ((6_000, 1), 11, "LOADING")],
)
def test_pipeline_continues_after_its_first_piece_is_answered(kind, sizes, delay_s, code, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    assert client.call("RPUSH", "list", bytes(sizes[0])) == 1
    setup.world.run(delay_s * SECOND)
    lose_quorum(setup)
    setup.world.run(50_000)
    client.replies.clear()
    client.send("RPUSH", "list", bytes(sizes[1]))
    assert outcomes(client, 1) == [code]


@pytest.mark.parametrize("path", PATHS)
def test_first_reply_is_refused_if_another_shard_runs_a_write_of_the_pipeline(path, monkeypatch):
    setup = Forwarding(f"sharded_router-{path}", monkeypatch)
    setup.acceptor = WorldRouter(setup.world, primary_wait_us=SECOND // 2)
    client, dead, healthy = setup.client(), ("GET", setup.key), ("INCR", key_of(setup.world, "0002"))
    lose_quorum(setup)
    setup.world.run(50_000)
    for commands, expected in (
        ([dead, dead, healthy], ["REFUSED", "CLUSTERDOWN", 1]),
        ([dead, healthy], ["REFUSED", 2]),
        ([healthy, dead, healthy], [3, "CLUSTERDOWN", 4]),
        ([dead], ["CLUSTERDOWN"]),
    ):
        client.replies.clear()
        client.send_all(*commands)
        assert outcomes(client, len(commands)) == expected


@every_plain_forwarder
def test_primarys_own_loading_becomes_refused_behind_a_write(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client, write = setup.client(), b"*2\r\n$4\r\nINCR\r\n$1\r\nn\r\n"
    client.connection.receive(write + write[:5])
    assert outcomes(client, 1) == [1]
    clients = setup.world.primary().node.clients
    monkeypatch.setattr(clients, "_holds_back", lambda write: True)
    clients.publish_state()
    client.connection.receive(write[5:])
    assert outcomes(client, 2) == [1, "REFUSED"]


@every_forwarder
@pytest.mark.parametrize("command", ["INCR {}", "BLPOP {} 0", "SCRIPT FLUSH"])
def test_write_in_doubt_gets_indoubt_by_default(kind, command, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    commit_without_reply(setup, client, tuple(command.format(setup.key).split()))
    lose_quorum(setup)
    assert outcomes(client, 1) == ["INDOUBT"]


@every_forwarder
@pytest.mark.parametrize("is_primary_paused", [False, True])
def test_write_in_doubt_is_answered_before_redis_py_repeats_it(kind, is_primary_paused, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, client = setup.world, setup.client()
    others = [setup.successor, *[setup.follower] * (setup.acceptor is not setup.follower)]
    for member in [world.primary(), *others] if is_primary_paused or len(others) == 1 else others:
        world.pause(member.id)
    client.send("INCR", setup.key)
    world.run(REPLY_WAIT_US + SECOND // 5)
    assert list(map(text_code, client.replies)) == ["INDOUBT"]


@every_router
def test_worker_that_has_long_been_blocked_waits_through_a_long_outage(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    world, worker = setup.world, setup.client()
    worker.send("BLPOP", setup.key, 0)
    world.run(2 * REPLY_WAIT_US)
    lost = world.primary().id, setup.successor.id
    lose_quorum(setup)
    world.run(3 * REPLY_WAIT_US)
    for node in lost:
        world.start(node)
    world.primary()
    setup.client().call("RPUSH", setup.key, "job")
    assert outcomes(worker, 1) == [[setup.key.encode(), b"job"]]


@every_forwarder
def test_pipeline_behind_a_write_in_doubt_gets_no_error_that_repeats_it(kind, monkeypatch):
    setup = Forwarding(kind, monkeypatch)
    client = setup.client()
    commit_without_reply(setup, client, ("INCR", setup.key), ("GET", setup.key))
    lose_quorum(setup)
    setup.world.run(50_000)
    client.send("INCR", setup.key)
    assert outcomes(client, 3) == ["INDOUBT", *["REFUSED" if setup.world.plain else "CLUSTERDOWN"] * 2]
    assert not client.closed


@pytest.mark.parametrize("kind", FOLLOWERS)
@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ("INCR n", ["INDOUBT"]),
        ("INCR m,GET m,INCR n", ["INDOUBT", "REFUSED", "INDOUBT"]),
        ("GET m,INCR n", ["REFUSED", "INDOUBT"]),
        ("GET m", []),
    ],
)
def test_leader_that_steps_down_closes_only_a_connection_without_a_write(
    kind, commands, expected, monkeypatch
):
    setup = Forwarding(kind, monkeypatch)
    setup.acceptor = setup.world.primary()
    client, other = setup.client(), setup.client()
    for member in setup.successor, setup.follower:
        setup.world.pause(member.id)
    other.send("SET", "m", 1)  # a read of this key waits for its commit
    setup.world.run(5_000)
    client.send_all(*(tuple(command.split()) for command in commands.split(",")))
    assert (outcomes(client, len(expected) or 1), client.closed) == (expected, not expected)


@every_forwarder
@pytest.mark.parametrize("limit", ["command_bytes_max", "command_args_max"])
def test_exec_fails_after_a_watch_that_is_too_large(kind, limit, monkeypatch):
    monkeypatch.setattr("tests.support.node_world.World.command_bytes_max", 1_000)
    setup = Forwarding(kind, monkeypatch)
    key, client = setup.key, setup.client()
    client.session.input._parser.limit(ParserLimits(**{limit: 100}))
    transaction = ("MULTI",), ("INCR", key), ("EXEC",)
    assert "exceeds" in str(client.call("WATCH", *[key] * 200))
    assert client.pipeline(("WATCH", key), *transaction)[-1] is None
    assert client.pipeline(*transaction)[-1] == [1]


@every_router
def test_clients_message_is_never_logged_as_a_relayed_copy(kind, monkeypatch):
    setup, publish = Forwarding(kind, monkeypatch), (COPY, "channel", "text")
    assert setup.client().pipeline(publish, ("MULTI",), publish, ("EXEC",))[-1] == [0]
    raft = setup.world.primary().node.raft
    entries = raft.entries(raft.first_index, raft.last_index, 1 << 20)
    assert [message.is_copy for one in entries for message in messages_in(one.payload)] == [False, False]
