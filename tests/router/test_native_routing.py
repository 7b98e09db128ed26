"""Routing by slot in C: it gives the replies of the Python path, and keeps its rules across redirects and
lost connections."""

import hashlib
import random

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.forwarder.resumption import Resumption
from azimuth.cluster.front.native.core import ReturnedCommand
from azimuth.cluster.front.session.command_queue import BUFFERED_BYTES_MAX
from azimuth.cluster.router.host import CrossSlotMode, PipelineOrder
from azimuth.cluster.router.redirects import OVERTAKEN
from azimuth.cluster.router.returned_commands import Answered, to_dispatch
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import SLOT_COUNT
from tests.native.arrival_cases import read_input
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.router.multiplexed_world import MultiplexingRouter
from tests.router.router_world import (
    MOMENT,
    SECOND,
    WorldRouter,
    connected_client,
    paused,
    unreplicated_world,
)
from tests.support.node_world import Client, text_code

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

TOTAL, SLOT = PipelineOrder.TOTAL, PipelineOrder.SLOT
BOTH_ORDERS = pytest.mark.parametrize("order", [TOTAL, SLOT])


def commands_in_c(router) -> int:
    return router.router.native_path.core.counters()[0]


def random_command(rng: random.Random) -> tuple:
    def key() -> str:
        return rng.choice(("k%d", "k%d", "{a}%d", "{b}%d")) % rng.randrange(6)

    usual = [
        ("GET", key()),
        ("SET", key(), rng.choice(("", "7", "-MOVED 1 x", "x" * 20_000))),
        ("INCR", key()),
        ("RPUSH", key(), "x"),
        ("DEL", key()),
        ("mGet", *(key() for _ in range(rng.choice((1, 2, 30))))),
    ]
    rare = [("PING",), ("DBSIZE",), ("GET",), ("MSET", key(), 1, key(), 2), ("HELLO", rng.choice((2, 3)))]
    return rng.choice(rare if rng.random() < 0.03 else usual)


@pytest.mark.parametrize(
    ("order", "mode"),
    [(TOTAL, CrossSlotMode.SPLIT), (SLOT, CrossSlotMode.SPLIT), (SLOT, CrossSlotMode.REFUSE)],
)
def test_native_and_python_routers_send_the_same_bytes(order, mode):
    outputs = []
    for is_native in (True, False):
        world, rng = unreplicated_world(), random.Random(f"{order} {mode}")
        world.native = is_native  # only the router is created after this
        router = (MultiplexingRouter if is_native else WorldRouter)(
            world, pipeline_order=order, cross_slot=mode
        )
        client, sent = router.client(), 0
        while sent < 300:
            commands = [random_command(rng) for _ in range(rng.choice((1, 3, 20)))]
            if rng.random() < 0.3:
                commands[:0] = [("MULTI",), *commands[: rng.randrange(3)], ("EXEC",)]
            data, sent = b"".join(map(hiredis.pack_command, commands)), sent + len(commands)
            for at in range(0, len(data), step := rng.choice((5_000, len(data)))):
                client.connection.receive(data[at : at + step])
            world.run_until(lambda: len(client.replies) == sent)  # noqa: B023
        outputs.append(client.raw)
        assert not is_native or commands_in_c(router) > 60
    assert outputs[0] == outputs[1]


def random_watch_commands(rng: random.Random) -> list[tuple]:
    """Return a few commands that watch, change or pop keys, most of which are in one slot."""

    def key() -> str:
        return rng.choice(("{a}0", "{a}0", "{a}0", "{a}1", "{a}1", "{b}0"))

    return rng.choice(
        [
            *[[("WATCH", key())], transaction(("INCR", key())), [("INCR", key())]] * 3,
            [("WATCH", key(), key())],
            [("GET", key())],
            [("MGET", key(), key())],
            [("UNWATCH",)],
            [("BLPOP", key() + "q", 0.01)],
            [("RPUSH", key() + "q", "x")],
            transaction(("GET", key()), ("BLPOP", key() + "q", 0)),
            rng.choice([[("PING",)], [("EXEC",)], [("MULTI",), ("DISCARD",)], transaction(("WATCH", key()))]),
        ]
    )


@BOTH_ORDERS
def test_native_and_python_routers_watch_and_block_alike(order):
    outputs = []
    for is_native in (True, False):
        world, rng = unreplicated_world(), random.Random(f"{order}")
        world.native = is_native  # only the router is created after this
        router = (MultiplexingRouter if is_native else WorldRouter)(world, pipeline_order=order)
        clients = [router.client(), router.client()]
        for _ in range(200):
            pieces = [random_watch_commands(rng) for _ in range(rng.choice((1, 1, 4)))]
            rng.choice(clients).pipeline(*(command for piece in pieces for command in piece))
        outputs.append([client.raw for client in clients])
        assert not is_native or commands_in_c(router) > 250
    assert outputs[0] == outputs[1]
    assert b"+QUEUED\r\n*-1\r\n" in outputs[0][0] and b"+QUEUED\r\n*1\r\n:" in outputs[0][0]


@pytest.mark.parametrize(("order", "sent"), [(TOTAL, 1), (SLOT, 3)])
def test_commands_for_several_shards_are_in_flight_together_only_in_slot_order(world, keys, order, sent):
    a, b = keys
    router = WorldRouter(world, pipeline_order=order)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send_all(("INCR", a), ("INCR", b), ("MGET", b, a))
        world.run(MOMENT)
        assert (client.replies, commands_in_c(router)) == ([], sent)
    world.run_until(lambda: client.replies == [1, 1, [b"1", b"1"]])
    assert commands_in_c(router) == 3


def test_write_waits_for_a_split_read_that_may_have_to_run_again(world, keys):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send("MGET", a, b)
        world.run(MOMENT)  # the part for b is answered, so that no read is in flight at its shard
        client.send("INCR", b)
        world.run(MOMENT)
        assert commands_in_c(router) == 1
    world.run_until(lambda: client.replies == [[None, None], 1])


def test_write_waits_for_a_read_without_a_number_at_its_shard(world, keys):
    a, _ = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send_all(("GET", a), ("INCR", a))
        world.run(MOMENT)
        assert commands_in_c(router) == 1
    world.run_until(lambda: client.replies == [None, 1])


def test_command_waits_for_those_that_were_sent_before_slots_moved(world, keys):
    a, _ = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send("INCR", a)
        world.run(MOMENT)
        upstreams = router.router.native_path.upstreams
        upstreams.set_slots([SECOND_SHARD] * SLOT_COUNT, keeps_total_order=False, splits=True)
        client.send("INCR", a)
        world.run(MOMENT)
        assert commands_in_c(router) == 1
    world.run_until(lambda: client.replies == [1, 2])


def test_discarded_reply_to_unwatch_is_not_given_to_the_client(world, keys):
    a, _ = keys
    client = WorldRouter(world).client()
    client.pipeline(("DBSIZE",), ("WATCH", a))  # behind DBSIZE, Python handles the WATCH too
    with paused(world, FIRST):
        assert client.call("UNWATCH") == b"OK"
        client.call("ECHO", "only UNWATCH is in flight")
        client.replies.clear()
        client.send("INCR", a)
        world.run(MOMENT)
    world.run(MOMENT)
    assert client.replies == [1]


def test_reply_to_a_copied_command_is_not_given_to_the_client(world, keys):
    a, _ = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.call("CLIENT", "SETNAME", "copied")
        client.call("ECHO", "only the copy is in flight")
        client.send("INCR", a)
        world.run(MOMENT)
    world.run_until(lambda: len(client.replies) == 3)
    assert client.replies[-1] == 1


@BOTH_ORDERS
def test_redirected_commands_run_once_and_in_order(world, keys, order, monkeypatch):
    a, b = keys
    stays = key_of(world, FIRST, "other")
    router = WorldRouter(world, pipeline_order=order)
    client = connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    writes = [("INCR", key) for key in (stays, a, b, a, stays, b)]
    assert client.pipeline(*writes, ("GET", a), ("PING",)) == [1, 1, 1, 2, 2, 2, b"2", b"PONG"]
    client.call("MGET", b, stays)  # Python opens the links that the redirects have closed
    before = commands_in_c(router)
    assert client.pipeline(("MGET", b, a, stays), ("GET", b)) == [[b"2"] * 3, b"2"]
    assert 0 < before < commands_in_c(router)


def test_split_read_of_very_many_keys_stays_in_c(world, keys):
    names = [f"{{{number % 1500}}}{number}" for number in range(12_000)]
    values = {name: name.encode() for name in names[::997]}
    router = WorldRouter(world)
    client = connected_client(router, keys)
    client.pipeline(*[("SET", name, value) for name, value in values.items()])
    before = commands_in_c(router)
    assert client.call("MGET", *names) == [values.get(name) for name in names]
    assert commands_in_c(router) == before + 1


def transaction(*commands):
    return [("MULTI",), *commands, ("EXEC",)]


def test_large_transaction_for_one_slot_stays_in_c(world, keys):
    a, b = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    replies = client.pipeline(*transaction(*[("APPEND", a, "x" * 1000)] * 100), ("GET", b), ("STRLEN", a))
    assert replies[-3:] == [list(range(1000, 100_001, 1000)), None, 100_000]
    assert commands_in_c(router) == 104


def test_redirected_transaction_runs_once_and_before_the_next_command(world, keys, monkeypatch):
    a, _ = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    replies = client.pipeline(*transaction(("INCR", a), ("INCR", a)), ("INCR", a))
    assert (replies, commands_in_c(router)) == ([b"OK", b"QUEUED", b"QUEUED", [1, 2], 3], 4)


@pytest.mark.parametrize("is_committed", [True, False])
def test_transaction_at_a_lost_primary_runs_once(is_committed):
    world = with_shards(2)
    a, _ = keys = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    router = MultiplexingRouter(world)
    client, primary = connected_client(router, keys), world.primary(FIRST)
    if is_committed:
        lane = next(lane for lane in router.dialed if lane._to is primary)
        lane.deliver_reply = lane._session._transport.write = lambda data: None
    else:
        world.pause(primary.id)
    client.send_all(*transaction(("INCR", a), ("INCR", a)), ("GET", a))
    world.run(MOMENT)
    assert (len(client.replies), commands_in_c(router)) == (3, 4)
    world.crash(primary.id)
    world.run_until(lambda: len(client.replies) == 5)
    assert client.replies[3:] == [[1, 2], b"2"]


@pytest.mark.parametrize("accepts_indoubt", [False, True])
def test_transaction_that_cannot_be_settled_is_never_sent_again(world, keys, accepts_indoubt, monkeypatch):
    monkeypatch.setattr(Resumption, "_must_keep_client", False)
    a, b = keys
    router = WorldRouter(world, primary_wait_us=SECOND // 2)
    client = connected_client(router, keys)
    client.session.closes_in_doubt = not accepts_indoubt
    world.pause(primary := world.primary(FIRST).id)
    client.send_all(*transaction(("GET", a), ("INCR", a)), ("INCR", b))
    world.run(MOMENT)
    assert commands_in_c(router) == 4
    world.crash(primary)
    world.run_until(lambda: client.closed or len(client.replies) == 5)
    expected = (["INDOUBT", 1], False) if accepts_indoubt else ([], True)
    assert ([text_code(reply) or reply for reply in client.replies[3:]], client.closed) == expected


@pytest.mark.parametrize("command", [("WATCH",), ("BLPOP", 0)], ids=["WATCH", "BLPOP"])
def test_write_does_not_wait_for_a_client_that_watches_or_blocks_on_its_key(world, keys, command):
    a, _ = keys
    router = MultiplexingRouter(world)
    observer, writer = connected_client(router, keys), connected_client(router, keys)
    native_path, before = router.router.native_path, commands_in_c(router)
    for client, args in ((observer, (command[0], a, *command[1:])), (writer, ("RPUSH", a, "x"))):
        client.send(*args)
        read_input(native_path)
    assert commands_in_c(router) == before + 2  # although Python has not run
    world.run_until(lambda: observer.replies and writer.replies)
    if command[0] == "WATCH":
        assert observer.pipeline(*transaction(("LLEN", a)))[-1] is None
    else:
        assert observer.replies == [[a.encode(), b"x"]]


def test_pipelined_watches_and_their_transactions_stay_in_c(world, keys):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    commands = [("WATCH", a), ("GET", b), *transaction(("INCR", a)), ("WATCH", b), ("UNWATCH",), ("UNWATCH",)]
    commands += [("INCR", b), ("WATCH", a), *transaction(("INCR", a))]
    replies = client.pipeline(*commands)
    assert (replies[4], replies[-1], commands_in_c(router)) == ([1], [2], len(commands))


@pytest.mark.parametrize("command", [("WATCH",), ("BLPOP", 0.01)], ids=["WATCH", "BLPOP"])
def test_watch_and_blocking_command_are_in_flight_alone(world, keys, command):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    behind, ahead = connected_client(router, keys), connected_client(router, keys)
    with paused(world, FIRST):
        behind.send_all(("GET", a), (command[0], b, *command[1:]))
        ahead.send_all((command[0], a, *command[1:]), ("GET", b))
        world.run(MOMENT)
        assert commands_in_c(router) == 2
    world.run_until(lambda: len(behind.replies) == len(ahead.replies) == 2)
    assert commands_in_c(router) == 4


def test_redirected_watch_guards_its_transaction_at_the_new_shard(world, keys, monkeypatch):
    a, _ = keys
    router = WorldRouter(world)
    client, other = connected_client(router, keys), connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    assert client.pipeline(("WATCH", a), *transaction(("INCR", a))) == [b"OK", b"OK", b"QUEUED", [1]]
    assert [client.call("WATCH", a), other.call("INCR", a)] == [b"OK", 2]
    assert client.pipeline(*transaction(("INCR", a)))[-1] is None


def test_refused_watch_does_not_fail_a_later_transaction_at_the_same_node(world, keys, monkeypatch):
    a, _ = keys
    stays = key_of(world, FIRST, "other")
    router = WorldRouter(world)
    client = connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    session = client.session
    link = router.router.forwarder.open_links(session)[0]
    assert (link.shard, client.call("WATCH", a), link.lane.closed) == (FIRST, b"OK", True)
    assert client.pipeline(("UNWATCH",), *transaction(("INCR", stays)))[-1] == [1]


@pytest.mark.parametrize("knows_slots", [True, False])
def test_transaction_returns_null_after_its_watched_key_has_moved(world, keys, knows_slots, monkeypatch):
    a, _ = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    assert (client.call("WATCH", a), commands_in_c(router)) == (b"OK", 1)
    if not knows_slots:
        monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    world.run(SECOND)
    assert client.pipeline(*transaction(("INCR", a)), ("GET", a))[-2:] == [None, None]


def test_watch_outlasts_a_redirect_for_another_key(world, keys, monkeypatch):
    a, b = keys
    router = WorldRouter(world)
    client, other = connected_client(router, keys), connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    assert client.pipeline(("WATCH", b), ("GET", a), *transaction(("INCR", b)))[-1] == [1]
    client.pipeline(("WATCH", b), ("GET", a))
    other.call("INCR", b)
    assert client.pipeline(*transaction(("INCR", b)))[-1] is None


def test_watch_is_lost_with_its_connection_although_another_one_replaces_it(world, keys):
    a, _ = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    assert (client.call("WATCH", a), commands_in_c(router)) == (b"OK", 1)
    router.router.forwarder.open_links(client.session)[0].lane.leave()
    assert router.client().call("SET", a, 5) == b"OK"
    client.session.lanes.dedicated.connect_to_all_shards()
    world.run(MOMENT)
    assert client.pipeline(*transaction(("INCR", a)), ("GET", a))[-2:] == [None, b"5"]


@pytest.mark.parametrize("is_committed", [True, False])
def test_watched_transaction_at_a_lost_primary_is_never_sent_again(is_committed):
    world = with_shards(2)
    a, _ = keys = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    router = MultiplexingRouter(world)
    client, primary = connected_client(router, keys), world.primary(FIRST)
    client.call("WATCH", a)
    if is_committed:
        lane = next(lane for lane in router.dialed if lane._to is primary)
        lane.deliver_reply = lane._session._transport.write = lambda data: None
    else:
        world.pause(primary.id)
    client.send_all(*transaction(("INCR", a)), ("GET", a))
    world.run(MOMENT)
    assert commands_in_c(router) == 4
    world.crash(primary.id)
    world.run_until(lambda: len(client.replies) == 5)
    assert client.replies[3:] == ([[1], b"1"] if is_committed else [None, None])


def test_watched_transaction_that_the_node_aborts_gets_the_reason_and_does_not_run(world, keys):
    a, _ = keys
    aborted = b"-EXECABORT Transaction discarded because of: NOPERM"
    user = User("app", "~* &* +@all -incr", (hashlib.sha256(b"secret").hexdigest(),))
    world.primary().node.user_log.propose(Access(1, {"app": user}))
    world.run(SECOND)
    router = WorldRouter(world)
    client = router.client()
    client.pipeline(("AUTH", "app", "secret"), ("GET", a))
    before = commands_in_c(router)
    client.pipeline(("WATCH", a), *transaction(("SET", a, 1), ("INCR", a)))
    assert (aborted in client.raw, commands_in_c(router) - before, client.call("GET", a)) == (True, 5, None)


def test_redirected_blocking_command_gets_only_the_time_that_it_has_left(world, keys):
    a, _ = keys
    router = WorldRouter(world)
    client, began_us = connected_client(router, keys), world.now
    client.send("BLPOP", a, 5)
    world.run(SECOND)
    assert commands_in_c(router) == 1
    move(world, a, FIRST, SECOND_SHARD)
    assert not client.replies
    world.run_until(lambda: client.replies == [None])
    assert (world.now - began_us + MOMENT) // (SECOND // 5) == 25


@pytest.mark.parametrize("is_committed", [True, False])
def test_blocking_pop_at_a_lost_primary_takes_one_element(is_committed):
    world = with_shards(2)
    a, _ = keys = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    router = MultiplexingRouter(world)
    client, primary = connected_client(router, keys), world.primary(FIRST)
    client.call("RPUSH", a, "x", "y")
    before = commands_in_c(router)
    if is_committed:
        lane = next(lane for lane in router.dialed if lane._to is primary)
        lane.deliver_reply = lane._session._transport.write = lambda data: None
    else:
        world.pause(primary.id)
    client.send_all(("BLPOP", a, 0), ("LLEN", a))
    world.run(MOMENT)
    assert commands_in_c(router) == before + 1
    world.crash(primary.id)
    world.run_until(lambda: len(client.replies) == 3)
    assert client.replies[1:] == [[a.encode(), b"x"], 1]


def test_blocked_client_that_disconnects_takes_no_element(world, keys):
    a, b = keys
    router = MultiplexingRouter(world)
    client, other = connected_client(router, keys), connected_client(router, keys)
    client.send_all(("BLPOP", a, 0), ("INCR", b))
    world.run(MOMENT)
    assert b"flags=b" in other.call("CLIENT", "LIST")
    client.hang_up()
    assert other.pipeline(("RPUSH", a, "x"), ("LLEN", a), ("GET", b)) == [1, 1, None]


def test_blocked_client_is_killed_without_a_reply(world, keys):
    a, _ = keys
    router = MultiplexingRouter(world)
    client, other = connected_client(router, keys), connected_client(router, keys)
    client_id = client.call("CLIENT", "ID")
    client.send("BLPOP", a, 0)
    world.run(MOMENT)
    assert client.session.native.status.blocked and other.call("CLIENT", "KILL", "ID", client_id) == 1
    world.run_until(lambda: client.closed)
    assert (client.replies, other.pipeline(("RPUSH", a, "x"), ("LLEN", a))) == ([client_id], [1, 1])


def test_redirected_write_is_dropped_if_its_client_has_gone(world, keys, monkeypatch):
    a, _ = keys
    router = WorldRouter(world)
    client = connected_client(router, keys)
    monkeypatch.setattr(router.router.native_path.upstreams, "set_slots", lambda *_, **__: None)
    move(world, a, FIRST, SECOND_SHARD)
    world.run(SECOND // 2)
    client.call("ECHO", "the client has not waited so far")
    client.send("SET", a, "old")
    client.connection.end_of_input()
    world.run_until(lambda: client.closed)
    assert (commands_in_c(router), router.client().call("GET", a)) == (1, None)


@pytest.mark.parametrize("is_committed", [True, False])
def test_writes_at_a_lost_primary_run_once_and_keep_their_place(is_committed):
    world = with_shards(2)
    a, b = keys = key_of(world, FIRST), key_of(world, SECOND_SHARD)
    router = MultiplexingRouter(world, pipeline_order=SLOT)
    client, primary = connected_client(router, keys), world.primary(FIRST)
    if is_committed:
        lane = next(lane for lane in router.dialed if lane._to is primary)
        lane.deliver_reply = lane._session._transport.write = lambda data: None
    else:
        world.pause(primary.id)
    client.send_all(("INCR", a), ("INCR", b), ("INCR", a), ("MGET", a, b), ("GET", b))
    world.run(MOMENT)
    assert (client.replies, commands_in_c(router)) == ([], 5)
    world.crash(primary.id)
    world.run_until(lambda: len(client.replies) == 5)
    assert [*client.replies, client.call("GET", a)] == [1, 1, 2, [b"2", b"1"], b"1", b"2"]


@pytest.mark.parametrize("accepts_indoubt", [False, True])
def test_write_that_cannot_be_settled_is_never_sent_again(world, keys, accepts_indoubt, monkeypatch):
    monkeypatch.setattr(Resumption, "_must_keep_client", False)  # as on a connection that is not bound
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT, primary_wait_us=SECOND // 2)
    client = connected_client(router, keys)
    client.session.closes_in_doubt = not accepts_indoubt
    world.pause(primary := world.primary(FIRST).id)
    client.send_all(("INCR", b), ("INCR", a), ("INCR", b))
    world.run(MOMENT)
    assert commands_in_c(router) == 3
    world.crash(primary)
    world.run_until(lambda: client.closed or len(client.replies) == 3)
    expected = ([1, "INDOUBT", 2], False) if accepts_indoubt else ([1], True)
    assert ([text_code(reply) or reply for reply in client.replies], client.closed) == expected


def test_client_that_disconnects_with_commands_in_flight_is_released(world, keys):
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    with paused(world, FIRST):
        client.send_all(*(("INCR", key) for key in keys), ("MGET", *keys))
        world.run(MOMENT)
        client.hang_up()
    world.run(MOMENT)
    assert not (router.router.sessions or router.router.native_path.core._front.departed.end)


def test_input_is_read_while_the_client_reads_no_replies(world, keys):
    a, b = keys
    router = WorldRouter(world, pipeline_order=SLOT)
    client = connected_client(router, keys)
    client.call("SET", a, "x" * 60_000)
    client.connection.set_backpressure(True)
    client.send_all(*[("GET", a)] * 40)
    world.run(MOMENT)
    client.send_all(*[("SET", b, "y" * 50_000)] * 12)
    world.run(MOMENT)
    assert not client.paused
    client.connection.set_backpressure(False)
    world.run_until(lambda: len(client.replies) == 1 + 40 + 12)


MOVED = b"-MOVED %d x:1\r\n" % key_slot(b"a")
AGAIN = None


@pytest.mark.parametrize(
    "cases",
    [
        [("INCR a", MOVED, AGAIN), ("INCR b", b":1\r\n", b":1\r\n"), ("GET b", b"+1\r\n", b"+1\r\n")],
        [("INCR a", MOVED, OVERTAKEN), ("GET a", b"+0\r\n", b"+0\r\n"), ("INCR a", b":1\r\n", b":1\r\n")],
        [("INCR a", MOVED, AGAIN), ("MGET a b", b"*0\r\n", AGAIN), ("GET b", b"+1\r\n", AGAIN)],
        [("GET a", b"", OVERTAKEN), ("GET b", b"", AGAIN), ("INCR a", b"", b"in doubt")],
        [
            ("INCR b", MOVED, MOVED),
            ("INCR a", b"-TRYAGAIN by a function\r\n", b"-TRYAGAIN by a function\r\n"),
        ],
    ],
    ids=["other slot", "overtaken", "later reads", "lost", "errors of commands that have run"],
)
def test_returned_command_runs_again_only_if_that_keeps_the_order_of_its_slots(world, cases):
    returned = [ReturnedCommand(hiredis.pack_command(tuple(text.split())), reply) for text, reply, _ in cases]
    decided = to_dispatch(returned, world.primary(FIRST).node.clients.table, b"in doubt")
    assert [one.raw if isinstance(one, Answered) else AGAIN for one in decided] == [case[2] for case in cases]


def client_with_large_pipeline(router, keys):
    """Return a client without a connection to the first shard, numbered values, and a pipeline that pushes
    them to `keys` in turn. The pipeline exceeds what a stalled session reads unless it is a router's."""
    client, values = connected_client(router, keys[1:]), [b"%04d" % n + b"x" * 500 for n in range(3_000)]
    data = b"".join(hiredis.pack_command(("RPUSH", keys[n % 2], value)) for n, value in enumerate(values))
    assert len(data) > BUFFERED_BYTES_MAX
    return client, values, data


def test_c_continues_with_a_large_pipeline_that_has_waited_for_a_connection(world, keys):
    router = WorldRouter(world, pipeline_order=SLOT)
    client, values, data = client_with_large_pipeline(router, keys)
    with paused(world, FIRST):
        client.connection.receive(data)
        world.run(2 * MOMENT)
    world.run_until(lambda: len(client.replies) == len(values))
    assert commands_in_c(router) > len(values) * 9 // 10
    assert client.replies == [number // 2 + 1 for number in range(len(values))]
    assert [client.call("LRANGE", key, 0, -1) for key in keys] == [values[0::2], values[1::2]]


def test_large_pipeline_that_its_client_has_abandoned_does_not_return_to_c(world, keys):
    router = WorldRouter(world, pipeline_order=SLOT)
    client, _, data = client_with_large_pipeline(router, keys)
    with paused(world, FIRST):
        client.connection.receive(data)
        world.run(6 * MOMENT)
        client.connection.end_of_input()
        world.run(MOMENT)
    world.run(SECOND)
    assert [router.client().call("LLEN", key) for key in keys] == [0, 0]


def test_split_mget_is_one_command_for_each_shard(world):
    names = [f"key{number}" for number in range(40)]
    router = MultiplexingRouter(world)
    client = connected_client(router, names)
    client.pipeline(*(("SET", name, name) for name in names))
    cores = [world.primary(shard).node.clients.native_path.core for shard in (FIRST, SECOND_SHARD)]
    before = [core.counters()[0] for core in cores]
    assert client.call("MGET", *names) == [name.encode() for name in names]
    assert [core.counters()[0] for core in cores] == [count + 1 for count in before]


def test_split_mget_is_answered_if_a_primary_leaves_its_part_to_python(world):
    names = [name for number in range(40) if key_slot((name := f"key{number}").encode()) < SLOT_COUNT // 2]
    client = connected_client(MultiplexingRouter(world), names)
    client.call("SET", names[1], "x")
    direct = Client(world, world.primary(FIRST))
    assert text_code(direct.call("MGET", *names)) == "CROSSSLOT"
    direct.call("MONITOR")
    assert client.call("MGET", *names[:3]) == [None, b"x", None]
