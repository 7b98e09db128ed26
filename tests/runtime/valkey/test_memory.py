"""Real engines under a memory budget, and when they run out of memory."""

import asyncio
import itertools
import os
import resource
import signal
import sys
from pathlib import Path

import pytest

from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.front.commands import config
from azimuth.cluster.front.commands.parameters import complete, for_engine
from azimuth.cluster.node.parameters import Parameters
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.runtime.memory.node import MB, MemoryBudget, NodeMemory
from azimuth.cluster.runtime.valkey import process
from tests.support.engine_driver import (
    Client,
    Maker,
    digest_of,
    feed_empty,
    new_primary,
    pack,
    promoted,
    until_offset,
)
from tests.support.topologies import make_topology

pytestmark = pytest.mark.process

LIMIT = 20 * MB
on_linux = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc and prlimit")


class FixedMemory(NodeMemory):
    """A node whose budget the test chooses."""

    def __init__(self, ceiling: int = 1 << 40, maxmemory: int = LIMIT) -> None:
        topology = make_topology()
        super().__init__(topology.nodes[0], lambda: topology)
        self.fixed = MemoryBudget(maxmemory, ceiling, "the test", ceiling)

    def budget(self) -> MemoryBudget:
        return self.fixed


def options(memory: NodeMemory, **parameters: str) -> dict:
    given = {name.replace("_", "-"): value for name, value in parameters.items()}
    return {"memory": memory, "parameters": for_engine(complete(given)), "ping_interval_s": 0.02}


async def until(condition) -> None:
    while not condition():  # noqa: ASYNC110 (nothing announces the change; the test has a timeout)
        await asyncio.sleep(0.01)


async def maxmemory(client: Client) -> int:
    return int((await client.call("CONFIG", "GET", "maxmemory"))[1])


async def until_maxmemory(client: Client, condition) -> None:
    while not condition(await maxmemory(client)):  # noqa: ASYNC110
        await asyncio.sleep(0.01)


async def write_megabytes(client: Client, count: int) -> list[str]:
    """Write `count` values of about 1 MB, and return "OK" or the error prefix for each."""
    replies = [await client.call("SETRANGE", f"new{number}", MB - 100, "x") for number in range(count)]
    return ["OK" if isinstance(reply, int) else str(reply).split()[0] for reply in replies]


async def test_a_full_primary_refuses_writes_and_still_deletes_and_digests(make: Maker, kind: str) -> None:
    if kind == "model":
        pytest.skip("the model has no memory limit")
    memory = FixedMemory()
    engine, _, client = await new_primary(make, **options(memory))
    assert await maxmemory(client) == LIMIT
    replies = await write_megabytes(client, 30)
    assert (replies[0], replies[-1]) == ("OK", "OOM")
    await until(lambda: "writes get OOM" in memory.problem)
    assert (await digest_of(engine))[0] == await client.role_offset()
    assert await client.call("DEL", *(f"new{number}" for number in range(5))) == 5
    assert await client.call("SET", "small", 1) == b"OK"
    await until(lambda: not memory.problem)


@pytest.mark.parametrize("policy", ["noeviction", "allkeys-lru"])
async def test_existing_data_above_the_budget_survive_replay_and_promotion(
    make_valkey: Maker, policy
) -> None:
    engine, recorder = await make_valkey(**options(FixedMemory(), maxmemory_policy=policy))
    await feed_empty(engine, recorder)
    log = b"".join(pack("SETRANGE", f"old{number}", MB - 100, "x") for number in range(60))
    engine.feed(log)
    await until_offset(engine, recorder, len(log))
    client = Client(engine)
    assert (await client.call("DBSIZE"), await maxmemory(client)) == (60, LIMIT)
    await promoted(engine, recorder)
    await until_maxmemory(client, bool)
    assert await client.call("DBSIZE") == 60
    replies = await write_megabytes(client, 10)
    if policy == "noeviction":
        assert set(replies) == {"OOM"} and await client.call("DBSIZE") == 60
    else:
        assert set(replies) == {"OK"} and 50 < await client.call("DBSIZE") < 65


async def test_a_budget_that_shrinks_evicts_nothing(make_valkey: Maker) -> None:
    memory = FixedMemory()
    memory.fixed = memory.fixed._replace(maxmemory=100 * MB)
    _, _, client = await new_primary(make_valkey, **options(memory, maxmemory_policy="allkeys-random"))
    await write_megabytes(client, 40)
    memory.fixed = memory.fixed._replace(maxmemory=LIMIT)
    await until_maxmemory(client, lambda size: size < 100 * MB)
    assert await client.call("DBSIZE") == 40
    await client.call("FLUSHALL", "SYNC")
    await until_maxmemory(client, lambda size: size == LIMIT)


async def test_an_evicting_primary_is_full_only_if_no_key_can_be_evicted(make_valkey: Maker) -> None:
    memory = FixedMemory()
    engine, _, client = await new_primary(make_valkey, **options(memory, maxmemory_policy="volatile-lru"))
    assert (await write_megabytes(client, 30))[-1] == "OOM"
    await until(lambda: memory.problem)
    engine.set_parameters({**engine.parameters, "maxmemory-policy": "allkeys-lru"})
    await until(lambda: not memory.problem)


@pytest.mark.parametrize("limit", ["auto", "0", "500mb"])
async def test_a_refusal_of_writes_evicts_nothing_and_lets_reads_and_deletions_go_on(
    make_valkey: Maker, limit: str
) -> None:
    memory = FixedMemory()
    engine, _, client = await new_primary(
        make_valkey, **options(memory, maxmemory=limit, maxmemory_policy="allkeys-lru")
    )
    await write_megabytes(client, 4)
    memory.refuse_writes("the disk is nearly full")
    await until_maxmemory(client, lambda size: size == 1)
    engine.set_parameters({**engine.parameters, "maxmemory-policy": "allkeys-random"})
    await until(lambda: not engine.unconfirmed_parameters)
    assert await write_megabytes(client, 1) == ["OOM"]
    assert (await client.call("DEL", "new0"), await client.call("DBSIZE")) == (1, 3)
    info = asyncio.get_running_loop().create_future()
    engine.ask_info(info.set_result)
    shown = parse_info(await info)
    expected = {"auto": LIMIT, "0": 0, "500mb": 500 * MB}[limit]
    assert (int(shown["maxmemory"]), shown["maxmemory_policy"]) == (expected, "allkeys-random")
    memory.refuse_writes("")
    await until_maxmemory(client, lambda size: size == expected)
    assert await write_megabytes(client, 1) == ["OK"]
    assert (await client.call("CONFIG", "GET", "maxmemory-policy"))[1] == b"allkeys-random"


async def test_a_clients_new_policy_evicts_nothing_while_writes_are_refused(make_valkey: Maker) -> None:
    memory, parameters = FixedMemory(), Parameters(None)
    engine, _, client = await new_primary(make_valkey, **options(memory))
    parameters.read(engine.parameters, {})
    parameters.on_change.add(lambda values, knows: engine.set_parameters(values, engine_knows=knows))
    await write_megabytes(client, 4)
    memory.refuse_writes("the disk is nearly full")
    await until_maxmemory(client, lambda size: size == 1)
    raw, on_reply = config.for_engine([b"CONFIG", b"SET", b"maxmemory-policy", b"allkeys-lru"], parameters)
    assert await client.call(*raw.split(b"\r\n")[2::2]) == b"OK"
    assert await client.call("DBSIZE") == 4
    on_reply(b"+OK\r\n")
    await until_maxmemory(client, lambda size: size == 1)
    assert (await write_megabytes(client, 1), await client.call("DBSIZE")) == (["OOM"], 4)


async def fill(client: Client, prefix: str, size: int, total_bytes: int) -> int:
    """Write values of `size` bytes until the engine refuses one or `total_bytes` are written, and return
    their number."""
    script = (
        "for i = ARGV[1], ARGV[1] + ARGV[2] - 1 do redis.call('SETRANGE', ARGV[3] .. i, ARGV[4], 'x') end"
    )
    step = 200_000 // size
    for count in range(0, total_bytes // size, step):
        if (reply := await client.call("EVAL", script, 0, count, step, prefix, size)) is not None:
            assert "OOM" in str(reply)
            break
    return count


async def fragment(client: Client) -> int:
    """Fill the engine with small values, delete three of every four, and return how many are left."""
    count = await fill(client, "small", 4000, 60 * MB)
    script = "for i = 0, ARGV[1] - 1 do if i % 4 > 0 then redis.call('DEL', 'small' .. i) end end"
    await client.call("EVAL", script, 0, count)
    return await client.call("DBSIZE")


@on_linux
@pytest.mark.parametrize("limit", ["auto", "80mb", "0"])
async def test_a_fragmented_primary_refuses_writes_and_recovers_after_deletions(make_valkey, limit) -> None:
    memory = FixedMemory(ceiling=108 * MB, maxmemory=80 * MB)
    engine, _, client = await new_primary(make_valkey, **options(memory, maxmemory=limit))
    left = await fragment(client)
    await until(lambda: memory.shard.shown_limits)
    while "fragmentation on 0001-001" not in memory.problem:
        await fill(client, f"large{await client.call('DBSIZE')}-", 30_000, 100 * MB)
    assert await write_megabytes(client, 1) == ["OOM"] and await client.call("DBSIZE") > left
    assert await client.call("FLUSHALL", "SYNC") == b"OK"
    await until(lambda: not memory.problem and memory.fragmented_member() is None)
    while await fill(client, "again", 30_000, 60 * MB) < 60 * MB // 30_000 - 10:
        await client.call("PING")
    assert engine.deaths == 0


@on_linux
async def test_a_fragmented_cache_evicts_keys_and_survives(make_valkey: Maker) -> None:
    memory = FixedMemory(ceiling=108 * MB, maxmemory=80 * MB)
    engine, _, client = await new_primary(make_valkey, **options(memory, maxmemory_policy="allkeys-random"))
    await fragment(client)
    await until(lambda: memory.shard.shown_limits)
    was_limited = False  # the limit ends after a while without growth
    for number in range(100):
        assert await fill(client, f"large{number}-", 30_000, MB) > 20
        await asyncio.sleep(0.01)  # the node measures 20 times a second
        was_limited |= memory.fragmented_member() is not None
    releases_free_pages = b"mem_allocator:jemalloc" in await client.call("INFO", "memory")
    assert (was_limited or releases_free_pages) and engine.deaths == 0


async def test_a_primary_applies_the_limit_of_a_fragmented_replica(make_valkey: Maker) -> None:
    memory = FixedMemory(maxmemory=100 * MB)
    _, _, client = await new_primary(make_valkey, **options(memory))
    memory.shard.on_gossip("0001-002", b"%d %d" % (100 * MB, LIMIT))
    await until_maxmemory(client, lambda size: size == LIMIT)
    assert (await write_megabytes(client, 30))[-1] == "OOM"
    await until(lambda: "restart 0001-002" in memory.problem)
    memory.shard.expire_fragmentation()
    assert memory.fragmented_member() == (LIMIT, "0001-002")
    memory.shard.expire_fragmentation()  # the replica has stopped
    await until_maxmemory(client, lambda size: size == 100 * MB)


@on_linux
@pytest.mark.parametrize("explicit", [0, 500 * MB])
async def test_an_explicit_setting_replaces_the_budget(make_valkey: Maker, explicit: int) -> None:
    engine, _, client = await new_primary(make_valkey, **options(FixedMemory(ceiling=30 * MB)))
    engine.set_parameters({**engine.parameters, "maxmemory": str(explicit)})
    await until_maxmemory(client, lambda size: size == explicit)
    assert set(await write_megabytes(client, 60)) == {"OK"}
    engine.set_parameters({**engine.parameters, "maxmemory": "auto"})
    await until_maxmemory(client, lambda size: size == LIMIT)
    assert await client.call("STRLEN", "new0") > 0


@on_linux
async def test_a_script_above_the_ceiling_ends_the_primary_before_it_has_effects(make_valkey: Maker) -> None:
    _, recorder, client = await new_primary(make_valkey, **options(FixedMemory(ceiling=100 * MB)))
    client.lane.write(pack("EVAL", "for i = 1, 200 do redis.call('SETRANGE', 'k' .. i, 1e6, 'x') end", 0))
    await recorder.until(lambda: bool(recorder.effects or recorder.log))
    assert not recorder.effects
    _, reason = await recorder.until_event("died")
    assert reason.startswith("ran out of memory: it could not allocate")


@on_linux
async def test_a_demoted_engine_has_no_ceiling(make_valkey: Maker) -> None:
    engine, _, _ = await new_primary(make_valkey, **options(FixedMemory(ceiling=100 * MB)))
    inherited = resource.getrlimit(resource.RLIMIT_DATA)
    assert resource.prlimit(engine.pid, resource.RLIMIT_DATA) != inherited
    engine.demote()
    assert resource.prlimit(engine.pid, resource.RLIMIT_DATA) == inherited


@on_linux
@pytest.mark.parametrize("kernel_killed", [True, False])
async def test_sigkill_is_blamed_on_memory_only_if_the_kernel_counted_a_kill(
    make_valkey: Maker, monkeypatch: pytest.MonkeyPatch, kernel_killed: bool
) -> None:
    counter = itertools.count(7, int(kernel_killed))
    monkeypatch.setattr(process, "oom_kills", lambda: next(counter))
    engine, recorder = await make_valkey()
    os.kill(engine.pid, signal.SIGKILL)
    _, reason = await recorder.until_event("died")
    assert reason.startswith("ran out of memory" if kernel_killed else "was killed by SIGKILL")


@on_linux
async def test_snapshot_engine_is_killed_first_under_memory_pressure(
    make_valkey: Maker, monkeypatch: pytest.MonkeyPatch
) -> None:
    serving, _, client = await new_primary(make_valkey, **options(FixedMemory()))
    snapshot, recorder = await make_valkey(nice=10)
    scores = [
        Path(f"/proc/{pid}/oom_score_adj").read_bytes() for pid in (os.getpid(), serving.pid, snapshot.pid)
    ]
    assert scores == [scores[0], scores[0], b"1000\n"]
    monkeypatch.setattr(process, "memory_pools", lambda: [MemoryPool("/box", 1 << 30, MB)])
    _, reason = await recorder.until_event("died")
    assert reason.startswith("ran out of memory") and "cgroup /box" in reason
    assert await client.call("PING") == b"PONG"


@on_linux
async def test_snapshot_engine_keeps_no_freed_pages(make_valkey: Maker) -> None:
    _, _, client = await new_primary(make_valkey, nice=10)
    if b"mem_allocator:jemalloc" not in await client.call("INFO", "memory"):
        pytest.skip("only jemalloc delays their release")
    assert await client.call("DEBUG", "MALLCTL", "arena.0.dirty_decay_ms") == 0


@on_linux
async def test_only_an_engine_without_jemalloc_gets_small_stream_nodes(make: Maker, kind: str) -> None:
    if kind == "model":
        pytest.skip("the model has no allocator")
    engine, _, client = await new_primary(make, **options(FixedMemory()))
    engine.set_parameters({**engine.parameters, "stream-node-max-bytes": "1"})
    await until(lambda: not engine.unconfirmed_parameters)
    has_jemalloc = b"mem_allocator:jemalloc" in await client.call("INFO", "memory")
    _, size = await client.call("CONFIG", "GET", "stream-node-max-bytes")
    assert size == (b"4096" if has_jemalloc else b"1")
    assert engine.applied_value("stream-node-max-bytes", "1") == size.decode()
    assert list(engine.refused_parameters) == ["stream-node-max-bytes"] * has_jemalloc
