"""The limit on effects applies to one command or transaction, and exceeding it gives a definite error."""

import random

import pytest

from azimuth.cluster.access.engine_users import EngineUsers
from azimuth.cluster.migration.completeness import UNFINISHED_RESTORE, restored_record
from azimuth.cluster.shard import expiry_cleanup, expiry_pacing
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.support.node_world import Client, World, text, text_code
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

ENTRY_BYTES_MAX = 1000


def world_with_small_entries(seed: int) -> World:
    world = World(seed)
    for member in world.members.values():
        batcher = member.node.replica.batcher
        batcher.entry_bytes_max, batcher._entry_bytes_target = lambda: ENTRY_BYTES_MAX, ENTRY_BYTES_MAX
    world.primary()
    world.converge()
    return world


def send_transaction(client: Client, key: str, commands: int) -> None:
    client.send("MULTI")
    for _ in range(commands):
        client.send("APPEND", key, "x" * 200)
    client.send("EXEC")


def test_a_pipeline_may_write_more_than_one_entry_holds() -> None:
    world = world_with_small_entries(0)
    primary = world.primary()
    term, client = primary.node.raft.term, world.client(primary)
    for _ in range(40):
        client.send("APPEND", "k", "x" * 200)
    for _ in range(10):
        send_transaction(client, "k", 3)
    assert client.call("PING") is not None
    world.run_until(lambda: client.replies[-1] == b"PONG")
    assert not any(map(text_code, client.replies))
    assert client.call("STRLEN", "k") == 70 * 200 and primary.node.raft.term == term
    world.converge()


@pytest.mark.parametrize("at_follower", [False, True])
def test_an_oversized_transaction_leaves_the_connection_of_a_plain_cluster_usable(
    monkeypatch: pytest.MonkeyPatch, at_follower: bool
) -> None:
    monkeypatch.setattr(World, "plain", True)
    world = world_with_small_entries(0)
    primary = world.primary()
    client = world.client(next(m for m in world.members.values() if (m is not primary) == at_follower))
    client.call("SET", "k", "old")
    send_transaction(client, "k", 10)
    world.run_until(lambda: len(client.replies) == 13)
    assert text(client.replies[-1]).startswith("ERR A script or transaction changed more than")
    world.converge()
    assert client.call("GET", "k") == b"old" and not client.closed


@pytest.mark.parametrize("seed", seeds(8, 80))
def test_no_write_near_an_oversized_transaction_gets_a_wrong_answer(seed: int) -> None:
    world, rng = world_with_small_entries(seed), random.Random(seed)
    primary = world.primary()
    writers = [world.client(primary) for _ in range(4)]
    writers[0].call("WATCH", "other")  # these two keep their commands out of the C core
    writers[1].call("READONLY")
    for writer in writers:
        writer.replies.clear()
    offender, at = world.client(primary), rng.randrange(5, 15)
    for number in range(20):
        for place, writer in enumerate(writers):
            writer.send("SET", f"{place}:{number}", 1)
            world.run(rng.choice((0, 0, 5, 300)))
        if number == at:
            send_transaction(offender, "large", 10)
    world.run_until(lambda: len(offender.replies) == 12 and all(len(w.replies) == 20 for w in writers))
    world.converge()
    reader = world.client(world.primary())
    assert text_code(offender.replies[-1]) and reader.call("EXISTS", "large") == 0
    for place, writer in enumerate(writers):
        for number, reply in enumerate(writer.replies):
            if text_code(reply) != "INDOUBT":
                assert reader.call("EXISTS", f"{place}:{number}") == (reply == b"OK"), reply


@pytest.fixture
def world_with_small_budget(monkeypatch: pytest.MonkeyPatch) -> World:
    monkeypatch.setattr("azimuth.cluster.node.node.write_bytes_max", lambda budget_bytes: ENTRY_BYTES_MAX)
    monkeypatch.setattr("azimuth.cluster.node.clients.lanes.COMMAND_BYTES_MAX", ENTRY_BYTES_MAX // 2)
    return World(0)


def test_budget_limits_the_clients_but_not_the_commands_of_the_node(world_with_small_budget: World) -> None:
    world, replies, value = world_with_small_budget, [], b"x" * 2 * ENTRY_BYTES_MAX
    primary = world.primary()
    primary.node.clients.lanes.execute((b"SET", b"moved", value), replies.append)
    world.run_until(lambda: replies == [b"+OK\r\n"])
    assert "raise client_memory_bytes_max" in text(world.client(primary).call("SET", "moved", value[1:]))
    world.converge()
    assert world.client(world.primary()).call("GET", "moved") == value


@pytest.mark.parametrize("reason", [UNFINISHED_RESTORE, "the backup was incomplete"])
def test_budget_does_not_limit_a_restore(world_with_small_budget: World, reason: str) -> None:
    primary = world_with_small_budget.primary()
    primary.node.migration.record = restored_record("restore-1", reason)
    reply = world_with_small_budget.client(primary).call("SET", "k", "x" * 2 * ENTRY_BYTES_MAX)
    assert (reply == b"OK") == (reason == UNFINISHED_RESTORE)


def long_keys(prefix: str) -> list[str]:
    return [f"{{t}}{prefix}{number}:{'x' * 200}" for number in range(10)]


def run_transaction(world: World, client: Client, commands: list[tuple[str, ...]]) -> object:
    client.replies.clear()
    for command in [("MULTI",), *commands, ("EXEC",)]:
        client.send(*command)
    world.run_until(lambda: len(client.replies) == len(commands) + 2)
    return client.replies[-1]


@pytest.mark.parametrize("database", [0, 3])
def test_keys_whose_lazy_expiry_exceeds_an_entry_are_deleted_in_several_entries(
    monkeypatch: pytest.MonkeyPatch, database: int
) -> None:
    monkeypatch.setattr(ModelEngine, "_expire", lambda self: None)  # no active expiry
    monkeypatch.setattr(expiry_cleanup, "STEP_BYTES", 300)
    monkeypatch.setattr(World, "plain", True)
    world = world_with_small_entries(0)
    client = world.client(world.primary())
    expired, live = long_keys("expired"), long_keys("live")
    client.call("SELECT", database)
    for key in expired:
        client.call("SET", key, 1, "PX", 1)
    for key in live:
        client.call("SET", key, 1)
    client.call("SELECT", 1)  # the stream names the database again
    client.call("SET", expired[0], "in another database")
    client.call("SELECT", database)
    world.run(10_000)
    commands = [*(("GET", key) for key in expired), ("DEL", live[0])]
    assert text_code(run_transaction(world, client, commands)) == "ERR"
    world.converge()
    assert client.call("DBSIZE") == len(live)
    assert run_transaction(world, client, commands) == [*[None] * len(expired), 1]
    client.call("SELECT", 1)
    assert client.call("GET", expired[0]) == b"in another database"


@pytest.mark.parametrize("seed", seeds(4, 40))
def test_an_undone_transaction_deletes_no_key_even_if_a_node_crashes(seed: int) -> None:
    world, rng = world_with_small_entries(seed), random.Random(seed)
    primary = world.primary()
    client, keys = world.client(primary), long_keys("live")
    for key in keys:
        client.call("SET", key, 1)
    assert text_code(run_transaction(world, client, [("DEL", key) for key in keys])) == "ERR"
    world.run(rng.randrange(100_000))
    if seed % 2:
        world.crash(primary.id)
        world.start(primary.id)
    world.converge()
    assert world.client(world.primary()).call("EXISTS", *keys) == len(keys)


@pytest.mark.parametrize("is_committed", [True, False])
def test_active_expiry_waits_until_a_large_backlog_is_committed_or_lost(monkeypatch, is_committed) -> None:
    switches: list[bool] = []

    def set_active_expiry(self, is_on, on_reply):
        switches.append(is_on)
        on_reply(b"+OK\r\n")

    monkeypatch.setattr(EngineUsers, "set_active_expiry", set_active_expiry)
    monkeypatch.setattr(expiry_pacing, "BACKLOG_BYTES_MAX", 1000)
    world = world_with_small_entries(0)
    primary = world.primary()
    client = world.client(primary)
    followers = [node for node in world.members if node != primary.id]
    for node in followers:
        world.pause(node)
    for number in range(10):
        client.send("SET", f"{{t}}{number}", "x" * 200)
    world.run_until(lambda: bool(switches))
    world.run(20_000 if is_committed else 3_000_000)
    assert not any(switches) or not is_committed
    for node in followers:
        world.resume(node)
    world.converge()
    world.run(2_000_000)
    assert (switches[0], switches[-1]) == (False, True)


def test_active_expiry_gets_a_turn_although_the_backlog_never_shrinks() -> None:
    pacing, backlog = expiry_pacing.ExpiryPacing(), 2 * expiry_pacing.BACKLOG_BYTES_MAX
    turn_us, states = expiry_pacing.RUN_US_LEAST, []
    for now_us, committed in [(0, 0), (1, backlog - 1), (2, backlog), (3, backlog), (2 + turn_us, backlog)]:
        pacing.update(now_us, committed, backlog)
        states.append(pacing.is_waiting)
    assert states == [True, True, False, False, True]
