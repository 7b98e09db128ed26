"""Every excuse is needed by some run of the unmodified product.

A short directed run shows that for most excuses that few seeds use. The random runs must use all others,
so an excuse that nothing uses fails the last test.
"""

from pathlib import Path
from types import SimpleNamespace

import pytest

from azimuth.cli.testing.scenario import load
from azimuth.cluster import native
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.scenario.excuses import Excuse
from azimuth.cluster.scenario.workloads.base import Request
from azimuth.cluster.scenario.workloads.users import PASSWORD, access_of, temporary_password
from azimuth.cluster.scenario.workloads.values import ValueSizes
from azimuth.cluster.sim.faults.timeouts import scaled_timing
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.sweep import run_config, run_seed
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage

pytestmark = [pytest.mark.nightly, pytest.mark.skipif(native.core is None, reason="some excuses are for C")]

SCENARIOS = Path(__file__).parents[2] / "scenarios"
DIRECTED_SEEDS_MAX = 20
RANDOM_SEEDS_MAX = 5_000
LEADER, FOLLOWER = 0.5001, 0.75  # the `pick` of a fault that targets a zone or a node
FOLLOWERS = {"plain": True, "avoids_primary": True}
PLAIN_ROUTER = {"plain": True, "router": True}
SHARDED_ROUTER = {"shards": 2, "router": True}


def at(kind, *times_ms, pick=0.0, lasts_ms=0, amount=0.0):
    return [PlannedFault(at_ms * MS, kind, pick, lasts_ms * MS, amount) for at_ms in times_ms]


def work(kind, clients=3, rate=60.0, **options):
    return (WorkloadConfig(kind, clients, rate, keys=1, **options),)


def directed(*faults, **settings):
    """Return a function that runs one shard with `faults` and a given seed."""
    defaults = {"shards": 1, "native": True, "duration_us": SECOND, "op_timeout_us": 8 * SECOND}
    defaults["workloads"] = () if "forwarder_checks" in settings else work("counter")
    return lambda seed: run_config(SimConfig(seed, faults=faults, **defaults | settings))


def left_behind(**settings):
    """Return a run with slow links, whose healed quorum needs a node that has missed all writes."""
    faults = *at("kill", 0, pick=0.2, lasts_ms=3_000), *at("wipe", 1_990, lasts_ms=1_000)
    links = {"delay_min_us": 9 * MS, "delay_max_us": 10 * MS}
    return directed(
        *faults,
        *at("power_cut_all", 1_995, lasts_ms=1_000),
        duration_us=2 * SECOND,
        victim=2,
        **links,
        **settings,
    )


def log_in_at_a_node_that_is_behind(seed):
    """Run a client with a new password at a replica that was cut off before the change."""
    stage = Stage("counter", seed=seed, users=True)

    def script():
        primary = stage.primary()
        follower = stage.others(primary)[0]
        stage.isolate(follower)
        primary.process.guarded(lambda: stage.node(primary).propose_access(access_of(2)))
        stage.go(100 * MS)
        stage.sim.logins.password = temporary_password(2)
        stage.done(stage.incr(follower))
        stage.sim.logins.password = PASSWORD

    return SimpleNamespace(violations=stage.play(script), marks=stage.sim.trace.marks)


def lose_primary_after_its_snapshot_starts(seed, *, has_pop, **settings):
    """Run a write, a fork and a push in one turn of the primary's engine, and kill the primary. The push
    serves a forwarded pop if `has_pop`, and is otherwise forwarded itself."""
    stage = Stage(
        "list",
        "transaction",
        "queue",
        seed=seed,
        plain=True,
        op_timeout_us=8 * SECOND,
        snapshot_bytes=1 << 20,
        **settings,
    )

    def script():
        primary, client = stage.primary(), stage.client()
        follower = stage.others(primary)[0]
        stage.go(100 * MS)
        stage.acked(stage.rpush(follower, client))
        local, key, value = stage.client(), stage.key("list"), stage.sim.unique()
        commands = ("WATCH", f"{key}.other"), ("RPUSH", key, value)  # the next transaction gets its own lane
        stage.acked(stage.begin("list", Request(SHARD, "RPUSH", key, value, commands), primary, local))
        queue, job = stage.key("queue"), stage.sim.unique()
        if has_pop:
            write = stage._words("queue", "TAKE", None, ("BLPOP", queue, "1"), follower, client)
            stage.go(20 * MS)
        primary.process.hang_engine(60 * MS)
        stage.transaction(primary, local)
        stage.go(10 * MS)
        snapshots = stage.node(primary).inner.snapshots
        primary.process.guarded(lambda: snapshots.take(lambda *_: None, needs_digest=False))
        stage.go(30 * MS)
        if has_pop:
            stage._words("queue", "PUSH", job, ("RPUSH", queue, job), primary, None)
        else:
            write = stage.rpush(follower, client)
        committed = stage.raft(primary).commit_index
        stage.until(lambda: stage.raft(primary).commit_index > committed, "the fork's entry", SECOND)
        stage.kill(primary)
        stage.done(write)

    return SimpleNamespace(violations=stage.play(script), marks=stage.sim.trace.marks)


@pytest.mark.parametrize("is_native", [False, True])
@pytest.mark.parametrize("has_pop", [False, True])
def test_write_beside_the_start_of_a_snapshot_needs_no_excuse(is_native, has_pop):
    for seed in range(DIRECTED_SEEDS_MAX):
        run = lose_primary_after_its_snapshot_starts(seed, has_pop=has_pop, native=is_native)
        assert not run.violations and not run.marks["settlement_in_doubt"]
        if not has_pop or run.marks["snapshot_interrupted"]:
            return
    pytest.fail("no pop has spanned a fork")


@pytest.mark.parametrize("is_native", [False, True])
def test_fork_after_a_discarded_one_also_holds_direct_writes(is_native, monkeypatch):
    stage = Stage("queue", plain=True, snapshot_bytes=1 << 20, fork_us=20 * MS, native=is_native)

    def script():
        primary, queue, errors = stage.primary(), stage.key("queue"), []
        snapshots, follower = stage.node(primary).inner.snapshots, stage.others(primary)[0]
        stage.go(100 * MS)
        ledger, bytes_after_forks = stage.node(primary).inner.ledger, []

        def spans_first_fork(_, offset):
            bytes_after_forks.append(ledger.cut - offset)
            return len(bytes_after_forks) == 1

        monkeypatch.setattr(type(ledger), "may_span", spans_first_fork)
        for _ in range(40):
            stage._words("queue", "TAKE", None, ("BLPOP", queue, "1"), follower, None)
        stage.go(50 * MS)
        for count in range(40):
            if count == 3:
                primary.process.guarded(
                    lambda: snapshots.take(lambda _, error: errors.append(error), needs_digest=False)
                )
            job = stage.sim.unique()
            stage._words("queue", "PUSH", job, ("RPUSH", queue, job), primary, None)
            stage.go(3 * MS)
        stage.until(lambda: errors, "the snapshot")
        assert errors == [""] and bytes_after_forks[1:] == [0]

    assert stage.play(script) == []


def test_lost_large_reply_needs_no_excuse():
    run = directed(
        *at("reset_links", *range(100, 500, 25)),
        workloads=work("pipeline", 3, 40.0, sizes=ValueSizes((300_000,), count_max=2)),
        duration_us=500 * MS,
        sync_max_us=20 * MS,
        **FOLLOWERS,
    )
    runs = map(run, range(DIRECTED_SEEDS_MAX))
    assert not next(one for one in runs if one.marks.get("settlement_large_reply")).violations


DIRECTED_RUNS = {
    Excuse.LIMIT_PAUSED: directed(
        *at("pause_in_handshake", 1_200, lasts_ms=500),
        *at("reset_links", 1_200),
        duration_us=2_600 * MS,
        **FOLLOWERS,
    ),
    Excuse.LIMIT_OWN_ENGINE: directed(
        *at("engine_kill", 1_100, pick=0.500001),
        forwarder_checks=("record",) * 3,
        users=True,
        engine_boot_us=1_500 * MS,
        duration_us=2_000 * MS,
        **FOLLOWERS,
    ),
    Excuse.LIMIT_RESENDS: directed(*at("reset_links", *range(100, 900, 8)), sync_max_us=40 * MS, **FOLLOWERS),
    Excuse.LIMIT_BROKEN_LINK: directed(
        *at("reset_links", 200, 400, 600), workloads=work("queue", 6, 100.0), **FOLLOWERS
    ),
    Excuse.ENGINE_BACKOFF: directed(
        *at("crash_engines", 470), duration_us=500 * MS, raft=scaled_timing(60), engine_boot_us=200 * MS
    ),
    Excuse.UNHEALED_ENGINE: directed(*at("engine_slow", 900, lasts_ms=1_000, amount=0.1)),
    Excuse.WRONG_CLOCK_OF_ENGINE: directed(*at("wall_jump", 900, lasts_ms=5_000, amount=0.9), replicas=0),
    Excuse.UNHEALED_CLIENT_LINK: directed(*at("isolate", 900, lasts_ms=1_000, amount=0.1)),
    Excuse.SNAPSHOT_TRANSFER: left_behind(
        workloads=work("list", 3, 20.0, sizes=ValueSizes((3_000,), count_max=12)),
        snapshot_bytes=400,
        segment_bytes=4 << 10,
        chunk_bytes=50,
    ),
    Excuse.LOG_BACKLOG: left_behind(
        workloads=work("counter", 3, 100.0, depth=4),
        raft=RaftConfig(inflight_messages_max=1, message_bytes_max=1),
        gather_bytes=1,
        snapshot_bytes=1 << 20,
    ),
    Excuse.VANISHED_BATCH: directed(
        *at("misdirect", 100), *at("lull", 120, lasts_ms=400), *at("power_cut_all", 300)
    ),
    Excuse.INCOMPLETE_LOG: directed(
        *at("kill", 0, pick=0.2, lasts_ms=9_000),
        *at("tear", *range(100, 2_000, 100), pick=0.9, lasts_ms=90, amount=0.9),
        duration_us=2 * SECOND,
        sector_bytes=64,
        snapshot_bytes=1 << 20,
    ),
    Excuse.SECOND_VOTE: directed(
        *at("forget_lost_vote", 100, lasts_ms=900),
        azs=("az-a", "az-b", "az-c", "az-d", "az-e"),
        replicas=4,
        victim=1,
        snapshot_bytes=4_000,
    ),
    Excuse.FAILED_LOGIN: log_in_at_a_node_that_is_behind,
    Excuse.EXPIRY_CLOCK_SKEW: lambda seed: run_seed(
        seed, scenario=load(SCENARIOS / "incident_clock_steps.toml")
    ),
    Excuse.MESSAGE_GIVEN_UP: directed(
        *at("split", 100, pick=7.5 / 1_000_003, lasts_ms=4_500, amount=0.5),  # the first shard
        workloads=work("register", 1, 5.0) + work("broadcast", 3, 30.0, depth=4),
        duration_us=6 * SECOND,
        **SHARDED_ROUTER,
    ),
    Excuse.ABANDONED_WITHOUT_WAIT: directed(
        workloads=work("list", 6, 200.0),
        op_timeout_us=4 * MS,
        turn_us=2 * MS,
        duration_us=200 * MS,
        **PLAIN_ROUTER,
    ),
    Excuse.ABANDONED_UNNOTICED: directed(
        *at("power_cut_all", 100, lasts_ms=200),
        forwarder_checks=("abandoned_late",) * 8,
        split_percent=90.0,
        turn_us=2 * MS,
        **PLAIN_ROUTER,
    ),
    Excuse.LATE_WRITE_IN_DOUBT: directed(
        *at("pause_followers", 200, lasts_ms=600),
        forwarder_checks=("order",) * 4,
        primary_wait_us=100 * MS,
        **SHARDED_ROUTER,
    ),
    Excuse.OVERTAKEN_IN_OUTAGE: directed(
        *at("reset_links", *range(1, 1_000, 250), *range(3, 1_000, 250)),
        racing_clients=True,
        delay_min_us=2 * MS,
        delay_max_us=3 * MS,
        **PLAIN_ROUTER,
    ),
}


@pytest.mark.parametrize("excuse", DIRECTED_RUNS, ids=lambda excuse: excuse.mark)
def test_directed_run_needs_its_excuse(excuse):
    for outcome in map(DIRECTED_RUNS[excuse], range(1, 1 + DIRECTED_SEEDS_MAX)):
        assert outcome.violations == []
        if outcome.marks.get(excuse.mark):
            return
    pytest.fail(f"no run needs {excuse.name}: remove the excuse, unless the run no longer reaches its state")


@pytest.mark.extended
@pytest.mark.timeout(5 * RANDOM_SEEDS_MAX)  # a seed takes a few seconds
def test_random_runs_need_all_other_excuses():
    unused = set(Excuse) - set(DIRECTED_RUNS)
    for outcome in map(run_seed, range(RANDOM_SEEDS_MAX)):
        unused = {excuse for excuse in unused if not outcome.marks.get(excuse.mark)}
        if not unused:
            return
    pytest.fail(f"no run needs {sorted(one.name for one in unused)}: remove them, or add a directed run")
