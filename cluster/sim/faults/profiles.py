"""Fault profiles, which bias some random runs towards rare combinations of faults.

Three rare conditions do not coincide by chance within a few hundred runs: for example three successive
leaders that are cut off at the right time, or a disk that rots while its engine dies. So in half of the runs
one of `FAULT_PROFILES` adjusts the drawn configuration. A profile changes limits and adds faults; targets,
times and everything else stay random. Profiles catch mutants that unbiased runs miss
(`tests/mutants`).
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from azimuth.cluster.sim.faults.timeouts import scaled_timing, with_timing
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.types import Az

SHARE = 0.5
LOADING_SHARE = 0.06  # share of all runs; separate from `SHARE`, so other profiles keep their seeds
PIPELINES_SHARE = 0.16  # likewise
SETTLEMENT_SHARE = 0.08  # likewise
LONG_SCRIPTS_SHARE = 0.03  # likewise
HUNG_FOLLOWERS_SHARE = 0.04  # share of all runs; drawn first, so every other profile gives up equally many
BOTH_WAYS, DEAF = 0.5, 0.500001  # amounts of `isolate` that leave clients connected
FaultProfile = Callable[[random.Random, SimConfig], SimConfig]


def apply_profile(config: SimConfig) -> SimConfig:
    """Return `config` adjusted by a fault profile, a preset that makes one rare combination of faults likely.

    The seed selects the profile. For some seeds `config` is returned unchanged.
    """
    rng = random.Random(f"hung followers {config.seed}")
    if rng.random() < HUNG_FOLLOWERS_SHARE:
        return replace(_hung_followers(rng, config), plot="hung followers")
    rng = random.Random(f"plot {config.seed}")
    chance = rng.random()
    if chance >= 1 - LOADING_SHARE:
        return replace(_load_files(rng, config), plot="loaded files")
    if chance >= 1 - LOADING_SHARE - PIPELINES_SHARE:
        return replace(add_pipelines(rng, config), plot="pipelines")
    if chance >= 1 - LOADING_SHARE - PIPELINES_SHARE - SETTLEMENT_SHARE:
        return replace(interrupt_forwarding(rng, config), plot="forwarded writes")
    if chance >= SHARE + LONG_SCRIPTS_SHARE:
        return config
    if chance >= SHARE:
        return replace(add_long_scripts(rng, config), plot="long scripts")
    name = rng.choice(sorted(FAULT_PROFILES))
    return replace(FAULT_PROFILES[name](rng, config), plot=name)


def _with(config: SimConfig, faults: Sequence[PlannedFault]) -> SimConfig:
    """Return `config` with `faults` added, except those that would begin after `config.duration_us`."""
    both = (*config.faults, *(fault for fault in faults if fault.at_us < config.duration_us))
    return replace(config, faults=tuple(sorted(both, key=lambda fault: fault.at_us)))


def _leaders_in_a_row(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that partition one leader after another from its followers.

    Clients can still reach each partitioned leader, so it appends entries that no other member has.
    """
    faults = [
        PlannedFault(at_us, "topple", rng.random(), rng.randint(600_000, 1_200_000), rng.random())
        for at_us in range(200_000, config.duration_us, 1_500_000)
    ]
    raft = replace(config.raft, message_bytes_max=1)  # one entry per message
    return replace(_with(config, faults), raft=raft)


def _late_acks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that make a follower's acknowledgements reach the leader in a later term.

    The acknowledgements are held back while the leader is deposed and then elected again. The run has one
    shard in five zones, so that the other three members can elect a leader in between.
    """
    faults = [
        PlannedFault(at_us, "delay_acks", rng.random(), 1_500_000)
        for at_us in range(200_000, config.duration_us, 2_000_000)
    ]
    azs = tuple(Az(f"az-{letter}") for letter in "abcde")
    return replace(_with(config, faults), shards=1, azs=azs, replicas=4)


def _frozen_leaders(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that test whether a deposed leader serves stale reads.

    Each fault pauses a leader until another is elected, as a VM migration might. The old leader then resumes
    and can reach its clients, but not yet its peers. The run has few clients, so that sometimes a read is
    pending without any write. In that case, only the leader's lease check prevents a stale reply.
    """
    faults = []
    for at_us in range(200_000, config.duration_us, 1_800_000):
        leader = rng.uniform(0.5, 0.75)
        faults.append(PlannedFault(at_us, "pause", leader, rng.randint(300_000, 600_000)))
        faults.append(PlannedFault(at_us, "isolate", leader, rng.randint(600_000, 1_200_000), BOTH_WAYS))
    clients = WorkloadConfig("register", rng.choice((1, 1, 2)), 50.0, keys=2)
    return replace(_with(config, faults), workloads=(clients,), op_timeout_us=1_500_000)


def _hung_followers(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with long election timeouts, and with a fault that pauses all followers of a leader.

    The leader steps down meanwhile. Its gossip is more frequent than its heartbeats were, and the followers
    must not take it for contact with a leader. In a third of the runs the former leader fails when the
    followers resume. No other fault follows, because a restart could hide a shard that elects no leader.
    """
    config = with_timing(
        replace(config, shards=1, faults=()), scaled_timing(rng.choice((1_200, 1_500, 1_500)))
    )
    timeout_us = config.raft.election_timeout_max_ms * 1000
    began_us, pause_us = rng.randint(500_000, 1_500_000), int(timeout_us * rng.uniform(1.2, 2.4))
    faults = [PlannedFault(began_us, "pause_followers", rng.random(), pause_us)]
    if rng.random() < 1 / 3:
        faults.append(PlannedFault(began_us, "lose_leader", 0, pause_us, rng.random()))
    duration_us = began_us + pause_us + timeout_us // 2
    return replace(config, duration_us=duration_us, faults=tuple(faults), plain=rng.random() < 0.3)


def _deaf_leaders(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with its faults replaced by one-way partitions, in which leaders can send but not
    receive.

    The partitions begin at the end of the fault phase. Some remain in place while the simulator checks that
    the shards recover.
    """
    begins = sorted(rng.randrange(config.duration_us - 200_000, config.duration_us) for _ in range(9))
    faults = tuple(
        PlannedFault(at_us, "isolate", rng.uniform(0.5, 0.75), 1_000_000, DEAF) for at_us in begins
    )
    return replace(config, shards=3, faults=faults)


def _maintenance(rng: random.Random, config: SimConfig) -> SimConfig:
    """Transfer leadership repeatedly under load, with no failures."""
    moves = tuple(
        PlannedFault(at_us, "transfer", rng.random(), 0)
        for at_us in range(200_000, config.duration_us, rng.choice((150_000, 500_000)))
    )
    return replace(
        config,
        faults=moves,
        leaves_no_doubt=True,
        drop_percent=0.0,
        drift_percent=0.0,
        sync_max_us=min(config.sync_max_us, 2_000),
        delay_max_us=min(config.delay_max_us, 4_000),
        op_timeout_us=10_000_000,
        workloads=tuple(replace(work, depth=8) for work in config.workloads),
    )


def _dying_engines(rng: random.Random, config: SimConfig) -> SimConfig:
    """Kill engines repeatedly, so that they must be reloaded while clients read from replicas."""
    deaths = [
        PlannedFault(at_us, "engine_kill", rng.uniform(0.3, 1.0), 0)
        for at_us in range(400_000, config.duration_us, 300_000)
    ]
    return replace(_with(config, deaths), replica_readers=4, engine_lag_us=50_000)


def add_long_scripts(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that repeatedly make a primary's engine answer BUSY right after a write."""
    faults = [
        PlannedFault(at_us, "long_script", rng.random(), rng.randint(20_000, 200_000))
        for at_us in range(rng.randrange(300_000), config.duration_us, 400_000)
    ]
    return _with(config, faults)


def _slow_disks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Make syncs take up to half a second, longer than an election timeout, as on a throttled volume."""
    return replace(config, sync_max_us=rng.choice((100_000, 300_000, 500_000)))


def _tear_batches(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with repeated power cuts in one zone that cause torn WAL writes.

    The torn write is often the first batch of a WAL segment.
    """
    return _flicker(rng, replace(config, snapshot_bytes=1_500, segment_bytes=6 << 10), least=0.3)


def _lose_names(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with repeated power cuts in one zone that lose unsynced directory changes.

    These changes are file creations, renames and deletions. WAL segments are small, so that each snapshot
    causes several deletions.
    """
    return _flicker(rng, replace(config, snapshot_bytes=4_000, segment_bytes=4 << 10), most=0.3)


def _flicker(rng: random.Random, config: SimConfig, *, least: float = 0.0, most: float = 1.0) -> SimConfig:
    """Return `config` with its faults replaced by frequent power cuts in one zone, timed to interrupt disk
    writes.

    Each power cut draws a random number between `least` and `most`, which selects what it interrupts:

    * below 0.3: directory changes
    * from 0.3 to 0.7: the first write to a WAL segment
    * from 0.7: any WAL write
    """
    flickers = []
    at_us, zone = 200_000, rng.random()
    while at_us < 6_000_000:
        flickers.append(PlannedFault(at_us, "tear", zone, 400_000, rng.uniform(least, most)))
        at_us += rng.randrange(50_000, 300_000)
    return replace(
        config,
        shards=1,
        workloads=tuple(
            replace(work, clients=3, depth=8, ops_per_second=300 / len(config.workloads))
            for work in config.workloads
        ),
        duration_us=6_000_000,
        faults=tuple(flickers),
        delay_max_us=1_000,
        drop_percent=0.0,
        sync_min_us=2_000,
        sync_max_us=5_000,
        engine_boot_us=1_000,
        restart_us=20_000,
        sector_bytes=64,
        names_in_any_order=True,
    )


def _rot_disks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that flip bits on the disks of one zone.

    Some corrupt a WAL segment. Others corrupt all snapshots of a node and then kill its engine.
    """
    config = replace(config, snapshot_bytes=400, segment_bytes=16 << 10, duration_us=4_000_000)
    return _add(rng, _add(rng, config, "rot_log", 2), "lose_snapshots", 2)


def _crowd_disks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Add faults that repeatedly leave a leader's disk nearly full."""
    return _add(rng, replace(config, snapshot_bytes=400), "crowd", 6)


def _forget(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that wipe one node's disk in a three-node shard.

    The disk is wiped while another member is missing committed entries.
    """
    config = replace(
        config,
        shards=1,
        replicas=2,
        azs=config.azs[:3],
        victim=rng.choice((1, 2)),  # the first leader is in the first zone
        duration_us=8_000_000,
        faults=(),
        raft=replace(config.raft, inflight_messages_max=1, message_bytes_max=500),
        snapshot_bytes=4_000,
        chunk_bytes=50,
        sync_max_us=400,
    )
    return _add(rng, config, "forget", 4)


def _add(rng: random.Random, config: SimConfig, kind: str, count: int) -> SimConfig:
    """Return `config` with `count` faults of `kind` added, spread over the run."""
    part_us = config.duration_us // count
    added = [
        PlannedFault(
            place * part_us + rng.randrange(part_us // 3), kind, rng.random(), part_us // 2, rng.random()
        )
        for place in range(count)
    ]
    return _with(config, added)


def _broken_feeds(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that repeatedly interrupt the replication stream from a node to its engine.

    Each fault breaks that connection or kills the engine. Commits are slow, so that log entries hold many
    commands and a break can fall in the middle of an entry. One more fault flips a bit in a node's memory.
    """
    faults = [PlannedFault(rng.randrange(config.duration_us // 2), "flip", rng.random(), 0)]
    for at_us in range(0, config.duration_us, 50_000):
        kind = rng.choice(("break_feed", "break_feed", "break_feed", "engine_kill"))
        faults.append(PlannedFault(at_us + rng.randrange(50_000), kind, rng.uniform(0.5, 1), 0))
    config = replace(config, engine_read_us=20_000, engine_boot_us=1_000, sync_max_us=20_000)
    return _with(config, faults)


def _left_behind(rng: random.Random, config: SimConfig) -> SimConfig:
    """Keep a node down until it needs a snapshot, then transfer it over slow links that corrupt chunks."""
    faults = []
    at_us = rng.randrange(300_000)
    while at_us < config.duration_us:
        victim, away_us = rng.uniform(0.75, 1), rng.randint(500_000, 1_200_000)
        slow_us = rng.randint(500_000, 2_000_000)
        faults.append(PlannedFault(at_us, "kill", victim, away_us))
        if rng.random() < 0.5:
            faults.append(PlannedFault(at_us, "misread", 0, away_us + slow_us))
        faults.append(PlannedFault(at_us + away_us, "slow", victim, slow_us, rng.uniform(0.02, 0.15)))
        at_us += away_us + slow_us + rng.randrange(300_000)
    config = replace(
        config, shards=1, replicas=max(config.replicas, 2), duration_us=max(config.duration_us, 4_000_000),
        snapshot_bytes=400, chunk_bytes=50, engine_boot_us=1_000, damage_percent=10.0,
    )  # fmt: skip
    return _with(config, faults)


def _overtaken(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults in which a follower catches up from the log while it is still installing a
    snapshot.

    The disks are slow, so that verifying the snapshot takes long enough.
    """
    config = replace(
        config, shards=1, replicas=2, azs=config.azs[:3], duration_us=6_000_000, faults=(),
        snapshot_bytes=400, segment_bytes=64 << 10, engine_boot_us=1_000,
        sync_min_us=5_000, sync_max_us=10_000, delay_max_us=1_000,
    )  # fmt: skip
    return _add(rng, config, "overtake", 4)


def _deposed(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with faults that make a new leader's snapshot conflict with the old leader's log.

    The old leader is isolated and keeps appending entries that never commit. Clients are then throttled, so
    that the new leader appends no more entries than the old one did. The last index of the new leader's
    snapshot thus also exists in the old leader's log, but with a different term.
    """
    faults = []
    for began_us in range(rng.randrange(300_000), config.duration_us, 2_000_000):
        burst_us, pause_us = began_us + 1_000_000, rng.randint(20_000, 150_000)
        faults += [
            PlannedFault(began_us, "isolate", rng.uniform(0.5, 0.75), 1_400_000, 0.5),
            PlannedFault(began_us + 100_000, "lull", 0, 900_000),
            PlannedFault(burst_us + pause_us, "lull", 0, 800_000),
        ]
    work = WorkloadConfig("register", clients=3, ops_per_second=300, keys=1, depth=8)
    config = replace(
        config, shards=1, replicas=max(config.replicas, 2), duration_us=max(config.duration_us, 4_000_000),
        workloads=(work,), restless=0.5, sync_max_us=200, engine_boot_us=1_000, snapshot_bytes=1,
        gather_bytes=1,
    )  # fmt: skip
    return _with(config, faults)


def _load_files(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with repeated bulk loads of a data file into a running shard.

    The run also pauses its clients, takes snapshots and corrupts some of them.
    """
    faults = []
    for at_us in range(rng.randrange(300_000), config.duration_us, 700_000):
        faults.append(PlannedFault(at_us, "lull", 0, rng.choice((21_000, 41_000, 200_000))))
        faults += [PlannedFault(at_us + 20_000 * n, "load", rng.random(), 0, rng.random()) for n in (1, 2, 4)]
    config = replace(config, snapshot_bytes=rng.choice((1, 400, 4_000)), chunk_bytes=rng.choice((50, 500)))
    config = replace(config, sync_max_us=rng.choice((400, 20_000)))
    return _add(rng, _with(config, faults), "lose_snapshots", 2)


def add_pipelines(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with the `pipeline` workload added, and with faults that often slow down or restart
    engines.

    This tests pipelines whose first commands time out during an outage and whose later commands run after the
    recovery. Most of these runs also have ACL users and a small command size limit. Some disable cluster
    mode, so that clients also connect to followers.
    """
    faults = [
        PlannedFault(
            at_us + rng.randrange(200_000),
            rng.choice(("engine_kill", "engine_kill", "engine_slow", "engine_hang", "kill", "transfer")),
            rng.random(),
            rng.randint(50_000, 600_000),
            rng.uniform(0.1, 1.0),
        )
        for at_us in range(0, config.duration_us, rng.choice((300_000, 700_000)))
    ]
    config = replace(
        config,
        workloads=(*config.workloads, WorkloadConfig("pipeline", clients=6, ops_per_second=90.0, keys=2)),
        users=rng.random() < 0.75,
        command_bytes_max=rng.choice((0, 400, 1_000, 64 << 10)),
        split_percent=rng.choice((0.0, 30.0, 90.0)),
        unavailable_wait_us=rng.choice((20_000, 100_000)),
        op_timeout_us=max(config.op_timeout_us, 1_500_000),
    )
    if rng.random() < 0.4:
        kept = tuple(fault for fault in config.faults if fault.kind not in ("move_slots", "empty_shard"))
        config = replace(config, plain=True, shards=1, faults=kept)
    return _with(config, faults)


def interrupt_forwarding(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` as a plain cluster whose primary fails repeatedly while followers forward commands.

    The clients stay at followers or use a router, and wait long enough for their commands to be settled.
    Commits are slow, so that most faults find commands in flight. Half of the runs keep their other faults.
    """
    leader_faults = ("kill", "power_cut", "pause", "isolate", "engine_kill", "transfer", "reset_links")
    faults = []
    for at_us in range(rng.randrange(100_000, 300_000), 3_000_000, 600_000):
        kind = rng.choice(leader_faults)
        leader = rng.uniform(0.0, 0.5) if kind == "engine_kill" else rng.uniform(0.5, 0.75)
        faults.append(PlannedFault(at_us, kind, leader, rng.randint(100_000, 500_000), rng.uniform(0.2, 1.0)))
    kinds = ("queue", "pipeline", *rng.sample(("counter", "list", "script", "transaction", "bank"), 2))
    kept = [fault for fault in config.faults if fault.kind not in ("move_slots", "empty_shard")]
    config = replace(
        config, plain=True, shards=1, replicas=max(config.replicas, 2), duration_us=3_000_000, faults=(),
        workloads=tuple(WorkloadConfig(kind, 3, 45.0, keys=1, depth=rng.choice((1, 4))) for kind in kinds),
        users=rng.random() < 0.5, avoids_primary=True, restless=0.0, op_timeout_us=8_000_000,
        unavailable_wait_us=1_000_000, split_percent=rng.choice((0.0, 30.0)),
        sync_max_us=rng.choice((2_000, 20_000, 40_000)), snapshot_bytes=rng.choice((0, 1_000, 4_000)),
    )  # fmt: skip
    config = _with(config, [*faults, *(kept if rng.random() < 0.5 else ())])
    return replace(config, router=rng.random() < 0.4)


FAULT_PROFILES: dict[str, FaultProfile] = {
    "broken feeds": _broken_feeds,
    "crowded disks": _crowd_disks,
    "deaf leaders": _deaf_leaders,
    "deposed leaders": _deposed,
    "dying engines": _dying_engines,
    "forgetting": _forget,
    "frozen leaders": _frozen_leaders,
    "late acks": _late_acks,
    "leaders in a row": _leaders_in_a_row,
    "left behind": _left_behind,
    "lost names": _lose_names,
    "maintenance": _maintenance,
    "overtaken": _overtaken,
    "rotten disks": _rot_disks,
    "slow disks": _slow_disks,
    "torn batches": _tear_batches,
}
