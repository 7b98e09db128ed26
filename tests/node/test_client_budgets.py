"""Clients share a node's memory and descriptors, and the client that holds the most is disconnected."""

from dataclasses import replace

import hiredis
import pytest

from azimuth.cluster.access.acl import Access, User
from azimuth.cluster.errors import Err
from azimuth.cluster.front.clients.memory_budget import (
    REPORTS_PER_HEADROOM_CHECK,
    STALL_S,
    Connections,
    Headroom,
)
from azimuth.cluster.front.clients.memory_meter import EXTRA_READS_MAX, GROWTH_BYTES_MIN
from azimuth.cluster.front.session.memory_usage import memory_usage
from azimuth.cluster.front.session.read_window import INFLIGHT_MAX, next_window
from tests.support.client_budgets import BUDGET, VALUE, SlowReader, prepare, request_values
from tests.support.node_world import Member, World, text

pytestmark = pytest.mark.nightly

SECOND, KB = 1_000_000, 1 << 10


class PlainWorld(World):
    plain = True


@pytest.fixture
def world() -> World:
    return prepare(World())


@pytest.fixture
def plain_world() -> World:
    return prepare(PlainWorld())


def follower_of(world: World) -> Member:
    return next(member for member in world.members.values() if member is not world.primary())


def check_largest_stalled_reader_is_disconnected(world: World, member: Member) -> None:
    readers = [SlowReader(world, member) for _ in range(3)]
    for reader, count in zip(readers, (1, 4, 1), strict=True):
        reader.send("READONLY")
        request_values(reader, count)
    bystander = world.client(member)
    world.run((STALL_S - 2) * SECOND)
    assert not any(reader.closed for reader in readers), "a short pause is allowed"
    world.run(4 * SECOND)
    assert [reader.closed for reader in readers] == [False, True, False]
    assert bystander.call("PING") == b"PONG"
    assert member.node.clients.facts()["evicted_clients"] == 1


def test_largest_stalled_reader_is_disconnected_at_a_primary(world) -> None:
    check_largest_stalled_reader_is_disconnected(world, world.primary())


def test_largest_stalled_reader_is_disconnected_at_a_replica(world) -> None:
    check_largest_stalled_reader_is_disconnected(world, follower_of(world))


def test_largest_stalled_reader_is_disconnected_at_a_plain_follower(plain_world) -> None:
    check_largest_stalled_reader_is_disconnected(plain_world, follower_of(plain_world))


def test_large_reader_that_makes_progress_stays_and_costs_no_other_client_its_connection(world) -> None:
    reader, paused = SlowReader(world, world.primary()), SlowReader(world, world.primary())
    request_values(reader, 7)
    request_values(paused, 1)
    for _ in range(STALL_S + 3):
        world.run(SECOND)
        reader.read(20 * KB)
    assert not reader.closed and not paused.closed
    for _ in range(STALL_S + 3):
        world.run(SECOND)
        reader.read(1)  # too little to count
    assert reader.closed and not paused.closed


def test_reply_beyond_the_budget_disconnects_only_its_client(world) -> None:
    offender, bystander = SlowReader(world, world.primary()), world.client(world.primary())
    request_values(offender, 15)
    assert bystander.call("GET", "k") == VALUE
    world.run(10_000)
    assert offender.closed and not bystander.closed


def test_follower_does_not_repeat_a_read_for_which_the_leader_disconnected_the_client(plain_world) -> None:
    world = plain_world
    follower = follower_of(world)
    follower.node.clients.memory_budget.bytes_max = 100 * BUDGET
    client = world.client(follower)
    assert client.call("LLEN", "list") == 15  # a new client's read would not run behind another command
    world.slow_disks.update(world.members)
    client.send("RPUSH", "list", "last")  # the next reply waits at the leader for this commit
    request_values(client, 15)
    budget = world.primary().node.clients.memory_budget
    world.run_until(lambda: budget.evicted > 0)
    world.slow_disks.clear()
    world.run_until(lambda: client.closed)
    assert budget.evicted == 1
    _, pushed, *reads = client.replies
    assert isinstance(pushed, int) and all(text(reply).startswith("REFUSED") for reply in reads)


def pack(*words: str | bytes) -> bytes:
    return hiredis.pack_command(words)


NAMES = [b"{a}%d" % number + bytes(10 * KB) for number in range(40)]
HELD_INPUTS = {
    "incomplete command": pack("SET", "k", VALUE * 5)[:-10],
    "incomplete command with many arguments": pack("DEL", *["ab"] * 9000)[:-10],
    "transaction": pack("MULTI") + pack("SET", "k", VALUE) * 3,
    "transaction of small commands": pack("MULTI") + pack("SET", "k", VALUE[: 30 * KB]) * 14,
    "watched keys": b"".join(pack("WATCH", name) for name in NAMES),
    "subscriptions": b"".join(pack("SUBSCRIBE", name) for name in NAMES),
    "name": pack("CLIENT", "SETNAME", VALUE * 3),
    "input behind a blocking command": pack("BLPOP", "q", "0") + pack("SET", "k", VALUE) * 4,
}


@pytest.mark.parametrize("held", HELD_INPUTS)
def test_input_and_state_count_against_the_budget(world, held) -> None:
    member = world.primary()
    budget = member.node.clients.memory_budget
    clients = [world.client(member) for _ in range(3)]
    for client in clients:
        client.connection.receive(HELD_INPUTS[held])
        world.run(50_000)
    assert any(client.closed or client.session.pipeline.awaits_memory for client in clients)
    assert not all(client.closed for client in clients)
    assert 0 < budget.held_bytes <= budget.bytes_max


@pytest.mark.parametrize(
    "words",
    [
        ("BLPOP", VALUE, 0),
        ("CLIENT", "SETNAME", VALUE),
        ("CLIENT", "TRACKING", "ON", "BCAST", "PREFIX", VALUE),
    ],
    ids=["blocking command", "name", "prefix"],
)
def test_state_that_is_kept_twice_is_counted_twice(plain_world, words) -> None:
    member = follower_of(plain_world)
    (client := plain_world.client(member)).send(*words)
    plain_world.run(2 * SECOND)
    copies = 2 + (words[0] == "CLIENT" and bool(client.session.native_id))  # C has the record too
    assert member.node.clients.memory_budget.held_bytes // len(VALUE) == copies


def test_many_short_watched_keys_are_counted_although_their_input_is_small(world) -> None:
    member = world.primary()
    client = world.client(member)
    client.call("WATCH", *(b"{a}%d" % number for number in range(1000)))
    counted_bytes = member.node.clients.memory_budget.held_bytes
    assert memory_usage(client.session).held_bytes < counted_bytes + GROWTH_BYTES_MIN


def test_cached_scripts_leave_less_of_the_budget_to_clients(world) -> None:
    member = world.primary()
    request_values(reader := SlowReader(world, member), 8)
    world.run(SECOND)
    assert not reader.closed
    for number in range(4):
        member.node.script_cache.add(b"%d" % number + VALUE, is_loaded=True)
    world.run(2 * SECOND)
    assert reader.closed


@pytest.mark.parametrize(("counts", "closed"), [((9,), 0), ((2, 2, 2), 0), ((2, 2, 2, 2, 1), 1)])
def test_fixed_part_of_the_budget_is_available_only_to_a_large_client(world, counts, closed) -> None:
    member = world.primary()
    member.node.clients.memory_budget.fixed_bytes = BUDGET // 5
    readers = [SlowReader(world, member) for _ in counts]
    for reader, count in zip(readers, counts, strict=True):
        request_values(reader, count)
    world.run(2 * SECOND)
    assert sum(reader.closed for reader in readers) == closed


def test_clients_that_wait_for_the_node_are_not_stalled(world) -> None:
    member = world.primary()
    world.client(member).call("CLIENT", "PAUSE", (STALL_S + 3) * 1000, "WRITE")
    writers = [world.client(member) for _ in range(3)]
    for writer in writers:
        writer.send("SET", "large", VALUE)
    world.run_until(lambda: all(writer.replies == [b"OK"] for writer in writers))
    assert not any(writer.closed for writer in writers)


def test_memory_is_no_longer_counted_once_it_is_released(world) -> None:
    member = world.primary()
    client = world.client(member)
    for words in (("MULTI",), ("SET", "k", VALUE), ("GET", "k"), ("EXEC",), ("SUBSCRIBE", NAMES[0])):
        client.call(*words)
    client.call("UNSUBSCRIBE")
    world.run(2 * SECOND)
    assert memory_usage(client.session).held_bytes == 0 == member.node.clients.memory_budget.held_bytes


# -- the read window -----------------------------------------------------------------------------------------


def test_read_window_grows_with_small_replies_and_shrinks_with_large_ones() -> None:
    assert next_window(32, 32, 1000, BUDGET) == 64
    assert next_window(INFLIGHT_MAX, 1, 10, BUDGET) == INFLIGHT_MAX
    assert next_window(INFLIGHT_MAX, 1, BUDGET // 4, BUDGET) == 4
    assert next_window(INFLIGHT_MAX, 1, 2 * BUDGET, BUDGET) == 1


def test_only_the_first_reads_of_a_pipeline_run_if_the_client_does_not_read(world) -> None:
    reader = SlowReader(world, world.primary())
    world.primary().node.clients.memory_budget.bytes_max = 500 * BUDGET
    world.run(SECOND)
    reader.connection.set_backpressure(reader.connection is not reader.session)  # the native path's socket
    reader.connection.receive(pack("GET", "k") * 500)
    world.run(100_000)
    assert EXTRA_READS_MAX < reader.session.commands_run <= 64


# -- descriptors ---------------------------------------------------------------------------------------------


def set_users(world: World, names: list[str]) -> Member:
    member = world.primary()
    member.node.user_log.propose(Access(1, {name: User(name, "~* &* +@all") for name in names}))
    world.run_until(lambda: member.node.users.access.version == 1)
    world.run(10_000)
    return member


def test_connection_without_a_login_gives_way_on_a_full_node() -> None:
    world = World()
    member = set_users(world, ["ann"])
    member.node.settings = replace(member.node.settings, sessions_max=3)
    user, first, second = (world.client(member, "127.0.0.1:1") for _ in range(3))
    user.session.log_in("ann")
    with pytest.raises(Err, match="max number of clients reached"):
        world.client(member, "127.0.0.1:1")  # the others may be about to log in
    world.run(2 * SECOND)
    world.client(member, "127.0.0.1:1")
    world.run(0)
    assert [client.closed for client in (user, first, second)] == [False, True, False]


def test_shared_engine_connections_are_limited_and_idle_ones_make_room(world, monkeypatch) -> None:
    monkeypatch.setattr("azimuth.cluster.node.clients.lanes.SHARED_LANES_RESERVED", 2)
    names = [f"user{number}" for number in range(12)]
    member = set_users(world, names)
    client, lanes = world.client(member), member.node.clients.lanes
    member.node.settings = replace(member.node.settings, sessions_max=2)
    for name in names:
        client.session.log_in(name)
        assert client.call("EXISTS", "k") == 1
        assert 1 <= lanes._count_engine_links() <= 4


def test_simple_commands_run_while_other_clients_hold_all_dedicated_connections(world) -> None:
    member = set_users(world, ["ann"])
    watchers = [world.client(member) for _ in range(3)]
    member.node.settings = replace(member.node.settings, sessions_max=2)
    for watcher in watchers:
        watcher.session.log_in("ann")
    assert [watcher.call("WATCH", "k") for watcher in watchers[:2]] == [b"OK", b"OK"]
    assert "max number of clients with a connection" in text(watchers[2].call("WATCH", "k"))
    assert watchers[2].call("EXISTS", "k") == 1


# -- CLIENT LIST ---------------------------------------------------------------------------------------------


def test_client_list_has_one_line_for_each_client_even_if_addresses_repeat(plain_world) -> None:
    world = plain_world
    for session in list(world.primary().node.clients.sessions.values()):
        world.primary().node.clients.close_session(session)
    clients = [world.client(member, "10.0.0.1:5000") for member in world.members.values() for _ in range(2)]
    ids = sorted(client.call("CLIENT", "ID") for client in clients)
    for client in clients:
        client.call("EXISTS", "k")
    for subscriber in clients[1::2]:
        subscriber.call("SUBSCRIBE", "news")
    for asker in clients[::2]:
        lines = asker.call("CLIENT", "LIST").splitlines()
        assert [int(line.split()[0].removeprefix(b"id=")) for line in lines] == ids
        assert sum(b" sub=1 " in line for line in lines) == 3
    asker = next(client for client in clients[::2] if client.session.leader is not None)
    assert asker.call("CLIENT", "KILL", "IP", "10.0.0.1") == 5


# -- backpressure before disconnection -----------------------------------------------------------------------


def test_reads_with_large_replies_wait_for_memory_and_other_commands_do_not(world) -> None:
    member = world.primary()
    budget, bystander = member.node.clients.memory_budget, world.client(member)
    readers = [SlowReader(world, member) for _ in range(20)]
    for reader in readers:
        reader.send("GET", "k")
        world.run(20_000)
        reader.read(len(reader.raw))
        reader.session.set_backpressure(False)
    world.run(SECOND)
    size = len(readers[0].raw)
    for reader in readers:
        reader.send("GET", "k")
    world.run(100_000)
    assert 0 < sum(len(reader.raw) == 2 * size for reader in readers) < len(readers) // 2
    assert bystander.call("EXISTS", "k") == 1
    for _ in range(10):
        for reader in readers:
            reader.read(reader.session.output.send_progress().unsent)
        world.run(20_000)
    assert [len(reader.raw) for reader in readers] == [2 * size] * len(readers)
    assert budget.evicted == 0


@pytest.mark.parametrize("do_read", [True, False])
def test_node_pauses_beyond_the_budget_and_disconnects_only_if_that_does_not_help(world, do_read) -> None:
    member = world.primary()
    budget, bystander = member.node.clients.memory_budget, world.client(member)
    readers = [SlowReader(world, member) for _ in range(11)]
    for reader in readers:
        reader.send("GET", "k")
        world.run(10_000)
    assert budget.flow.is_full and budget.evicted == 0
    for reader in readers if do_read else ():
        reader.read(len(reader.raw))
    world.run(2 * SECOND)
    assert not budget.flow.is_full and (budget.evicted == 0) == do_read
    assert bystander.call("GET", "k") == VALUE


def test_input_of_one_iteration_of_the_event_loop_is_limited_without_the_native_path(monkeypatch) -> None:
    monkeypatch.setattr(World, "native", False)
    world = prepare(World())
    clients = [world.client(world.primary()) for _ in range(40)]
    for client in clients:
        client.connection.receive(hiredis.pack_command(("ECHO", VALUE))[:-10])
    assert BUDGET // 2 < sum(client.session.input.memory_bytes for client in clients) < BUDGET * 5 // 4


def test_evicted_clients_transaction_is_freed_at_once_and_cannot_run_in_part(world) -> None:
    member = world.primary()
    budget, client = member.node.clients.memory_budget, world.client(member)
    client.send("MULTI")
    client.send("SET", "first", VALUE)
    world.run_until(lambda: client.replies == [b"OK", b"QUEUED"])
    client.session.output.abort = lambda: None  # the native path reports the close later
    budget.bytes_max = 100 * KB
    budget.on_growth(client.session)
    budget.evict_if_overrun()
    assert budget.evicted == 1 and client.session.transactions.current.size == 0
    client.send("SET", "second", "v")
    client.send("EXEC")
    world.run(50_000)
    client.hang_up()  # or the read below would wait for the SET that has arrived before it
    assert world.client(member).call("EXISTS", "second") == 0


@pytest.mark.parametrize("is_reported", [True, False])
def test_forwarded_commands_wait_until_the_surplus_connections_are_freed(monkeypatch, is_reported) -> None:
    monkeypatch.setattr(World, "native", False)
    world = prepare(PlainWorld())
    budget, releases = follower_of(world).node.clients.memory_budget, []
    oldest, newest = (world.client(follower_of(world)) for _ in range(2))
    budget.on_surplus_closed.add(lambda: releases.append(list(oldest.replies)))
    budget.measure_connections = lambda: Connections(2, surplus=int(not newest.closed))
    budget.update_connections()
    budget.measure_headroom = lambda: Headroom(free_bytes=-100 * BUDGET)
    for _ in range(REPORTS_PER_HEADROOM_CHECK):
        budget.on_growth(oldest.session)
    oldest.send("INCR", "counter")
    world.run(SECOND)
    assert newest.closed and not oldest.replies
    if is_reported:
        newest.hang_up()
    world.run(50_000 if is_reported else STALL_S * SECOND)
    assert (releases, oldest.replies) == ([[]], [1])
