"""Draw a whole run from a seed: cluster, limits, network, disks, workloads and faults.

This is swarm testing (Groce and others, 2012). Runs that enable every fault explore few combinations, and
runs that omit some kinds explore others. So each run enables a random subset of the kinds, at random rates.
Fault profiles (profiles.py) cover cases that need several rare conditions at once.
"""

import random
from collections.abc import Callable, Sequence
from dataclasses import replace

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.sim.archive.run import draw_archive
from azimuth.cluster.sim.changes.run import draw_feed
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults import (
    disk_calls,
    disk_damage,
    full_nodes,
    handshakes,
    late_answers,
    passwords,
    phase_faults,
    profiles,
    restore,
    router_process,
    triggered,
    unlogged_changes,
)
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.faults.first_start import draw_first_start, start_without_volumes
from azimuth.cluster.sim.faults.routers import draw_router
from azimuth.cluster.sim.faults.timeouts import draw_timeouts
from azimuth.cluster.sim.faults.value_sizes import draw_value_sizes
from azimuth.cluster.sim.faults.variations import draw_variations
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig, WorkloadConfig, is_native
from azimuth.cluster.sim.machine.front_links import links_to
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.sim.migration.driver import draw_migration
from azimuth.cluster.sim.operators.draw import draw_operators, has_operators
from azimuth.cluster.sim.operators.planned import OperatedCluster
from azimuth.cluster.sim.operators.variations import OPERATOR_VARIATIONS
from azimuth.cluster.types import Az

AZ_NAMES = ("az-a", "az-b", "az-c", "az-d", "az-e")
OPS_PER_SECOND = 100.0
EXTRA_KINDS = ("queue", "script", "message")
REPLACING_SHARE = 0.2
KINDS = ("register", "list", "counter", "chain", "set", "transaction", "small", "effects")


def draw_config(seed: int) -> SimConfig:
    """Return the run configuration that `seed` generates."""
    if has_operators(seed):
        base = draw_operators(SimConfig(seed, native=is_native(seed)))
        return draw_feed(draw_variations(base, OPERATOR_VARIATIONS))
    return draw_feed(draw_client_config(seed))


def draw_client_config(seed: int) -> SimConfig:
    """Return the run of `seed` without random operators, which has many kinds of clients and faults."""
    return draw_variations(draw_base_config(seed))


def draw_base_config(seed: int, *, draws_routers: bool = True) -> SimConfig:
    """Return the run configuration of `seed` without its variations (variations.py).

    Tests that name a seed use this function, so new draws belong in a variation. Without `draws_routers`,
    it omits the changes of routers.py, for a caller that adds features of its own.
    """
    config = draw_archive(draw_migration(draw_first_start(profiles.apply_profile(_draw_mix(seed)))))
    return draw_value_sizes(draw_timeouts(draw_router(config) if draws_routers else config))


def _draw_mix(seed: int) -> SimConfig:
    rng = random.Random(f"swarm {seed}")
    shards = rng.choice((1, 1, 2, 3))
    azs = rng.choice((3, 3, 3, 3, 5))
    replicas = rng.choice((1, 2, 2, 2)) if azs == 3 else rng.choice((2, 4))
    duration_us = rng.choice((2, 4, 4, 8)) * 1_000_000
    bad_network = rng.random() < 0.4
    wide = rng.random() < 0.1
    delay_max_us = rng.choice((300, 1_000, 1_000, 4_000, 10_000))
    snapshot_rng = random.Random(f"snapshots {seed}")
    fork_rng = random.Random(f"forks {seed}")
    disk_rng = random.Random(f"disks {seed}")
    may_use_quorum = random.Random(f"read mode {seed}").random() < 0.5
    snapshot_bytes = snapshot_rng.choice((0, 400, 1_000, 4_000))
    if snapshot_bytes and random.Random(f"lonely {seed}").random() < 0.06:
        # One engine plus journal-only nodes. Without snapshots, a corrupt disk would lose that engine
        # permanently.
        replicas = 0
    return SimConfig(
        seed=seed,
        native=is_native(seed),
        shards=shards,
        replicas=replicas,
        azs=tuple(Az(name) for name in AZ_NAMES[:azs]),
        read_mode="quorum" if rng.randrange(4) == 3 and may_use_quorum else "lease",
        raft=_draw_raft(rng, wide=wide),
        unavailable_wait_us=rng.choice((100_000, 1_000_000)),
        workloads=_draw_workloads(rng) + _draw_extra_workloads(random.Random(f"errands {seed}")),
        duration_us=duration_us,
        faults=_draw_faults(rng, duration_us)
        + _draw_upgrades(random.Random(f"upgrades {seed}"), duration_us)
        + _draw_replacements(random.Random(f"members {seed}"), duration_us)
        + _draw_moves(random.Random(f"slots {seed}"), shards, duration_us),
        turn_us=rng.choice((20, 60, 60, 300, 2_000)),
        delay_min_us=rng.choice((20, 100, 250)),
        delay_max_us=delay_max_us,
        drop_percent=rng.choice((0.1, 1.0, 5.0)) if bad_network else 0.0,
        duplicate_percent=rng.choice((0.0, 0.5, 5.0)) if bad_network else 0.0,
        reorder_percent=rng.choice((0.0, 1.0, 10.0)) if bad_network else 0.0,
        damage_percent=random.Random(f"damage {seed}").choice((0.0, 0.0, 10.0)),
        client_delay_us=rng.choice((200, 500, 3_000)),
        op_timeout_us=rng.choice((300_000, 1_500_000, 3_000_000)),
        restless=random.Random(f"restless {seed}").choice((0.0, 0.1, 0.5)),
        replica_readers=random.Random(f"replica readers {seed}").choice((0, 0, 0, 1)),
        impatient_consumer=random.Random(f"impatient consumer {seed}").random() < 0.1,
        split_percent=random.Random(f"split {seed}").choice((0.0, 0.0, 10.0)),
        followers=2 if random.Random(f"followers {seed}").random() < 0.15 else 0,
        silence_us=random.Random(f"silence {seed}").choice((0, 0, 0, 2_000_000)),
        sync_min_us=60,
        sync_max_us=rng.choice((200, 400, 2_000, 20_000)),
        drift_percent=rng.choice((0.0, 0.0, 0.1, 5.0)),
        sector_bytes=disk_rng.choice((512, 512, 64)),
        names_in_any_order=disk_rng.random() < 0.3,
        encrypted=random.Random(f"encrypted {seed}").choice((False, False, False, True)),
        segment_bytes=rng.choice((4 << 10, 16 << 10, 64 << 10)),
        wal_cache_bytes=rng.choice((0, 2_000, 1 << 20)),
        gather_bytes=random.Random(f"gather {seed}").choice((100, 32 << 10, 32 << 10)),
        engine_boot_us=rng.choice((1_000, 30_000, 200_000)),
        engine_lag_us=random.Random(f"engine lag {seed}").choice((0, 0, 0, 1_000, 30_000)),
        engine_read_us=random.Random(f"engine {seed}").choice((0, 0, 500, 5_000)),
        restart_us=rng.choice((20_000, 200_000, 600_000)),
        victim=rng.randrange(azs),
        spare_azs=_draw_spares(random.Random(f"members {seed}"), AZ_NAMES[:azs]),
        snapshot_bytes=snapshot_bytes,
        chunk_bytes=snapshot_rng.choice((50, 500, 4_000)),
        forks=fork_rng.random() < 0.9,
        fork_us=fork_rng.choice((100, 500, 10_000)),
        dump_us=fork_rng.choice((200, 5_000, 200_000)),
        fork_fault_percent=fork_rng.choice((0.0, 0.0, 10.0, 50.0)),
        has_replay_memory=fork_rng.random() < 0.5,
    )


def _draw_raft(rng: random.Random, *, wide: bool) -> RaftConfig:
    drawn = RaftConfig(
        inflight_messages_max=rng.choice((1, 2, 8)),
        message_bytes_max=rng.choice((500, 4_000, 1 << 20)),
        cache_bytes_max=rng.choice((1_000, 20_000, 8 << 20)),
        apply_bytes_max=rng.choice((300, 4 << 20)),
    )
    if wide:
        return replace(
            drawn, election_timeout_min_ms=600, election_timeout_max_ms=1_200, heartbeat_ms=150, lease_ms=450,
            tick_ms=20,
        )  # fmt: skip
    return replace(drawn, tick_ms=rng.choice((10, 20, 20)))


def _draw_workloads(rng: random.Random) -> tuple[WorkloadConfig, ...]:
    kinds = [kind for kind in KINDS if rng.random() < 0.6] or ["register"]
    rate = OPS_PER_SECOND * rng.choice((0.5, 1.0, 1.0, 2.0)) / len(kinds)
    return tuple(
        WorkloadConfig(
            kind=kind,
            clients=rng.choice((1, 2, 3)),
            ops_per_second=rate,
            keys=rng.choice((1, 2, 5)),
            depth=rng.choice((1, 1, 8)),
        )
        for kind in kinds
    )


def _draw_extra_workloads(rng: random.Random) -> tuple[WorkloadConfig, ...]:
    """Randomly choose workloads that use Lua scripts or dedicated connections, to add to a simulation run.

    About two thirds of all runs get none.
    """
    if rng.random() < 0.65:
        return ()
    kinds = [kind for kind in EXTRA_KINDS if rng.random() < 0.6]
    return tuple(WorkloadConfig(kind, rng.choice((1, 3)), 20.0, keys=rng.choice((1, 2))) for kind in kinds)


# -- faults ------------------------------------------------------------------------------------------------


def _draw_faults(rng: random.Random, duration_us: int) -> tuple[PlannedFault, ...]:
    kinds = [kind for kind in DRAWN if rng.random() < 0.35]
    if not kinds:
        return ()
    mean_us = rng.choice((100_000, 300_000, 700_000, 1_500_000))
    gap_us = rng.choice((0, 200_000))
    found = []
    at_us = int(rng.expovariate(1.0) * mean_us)
    while at_us < duration_us:
        found.append(
            PlannedFault(
                at_us=at_us,
                kind=rng.choice(kinds),
                pick=rng.random(),
                duration_us=int(rng.choice((30_000, 200_000, 700_000, 2_000_000)) * (0.5 + rng.random())),
                amount=rng.random(),
            )
        )
        at_us += gap_us + int(rng.expovariate(1.0) * mean_us)
    return tuple(found)


def _draw_upgrades(rng: random.Random, duration_us: int) -> tuple[PlannedFault, ...]:
    """Randomly plan engine upgrades of single nodes or zones for a simulation run.

    Five sixths of all runs get none. Some upgrades are rolled back.
    """
    if rng.random() < 5 / 6:
        return ()
    return tuple(
        PlannedFault(
            rng.randrange(duration_us), "upgrade", rng.random(), rng.randint(200_000, 1_000_000), rng.random()
        )
        for _ in range(rng.randint(1, 4))
    )


def _draw_spares(rng: random.Random, azs: Sequence[str]) -> tuple[Az, ...]:
    """Randomly choose the availability zones in which faults may replace a member.

    Four fifths of all runs get none. A zone may appear more than once.
    """
    if rng.random() >= REPLACING_SHARE:
        return ()
    return tuple(Az(rng.choice(azs)) for _ in range(rng.randint(1, 4)))


def _draw_replacements(rng: random.Random, duration_us: int) -> tuple[PlannedFault, ...]:
    if rng.random() >= REPLACING_SHARE:
        return ()
    return tuple(
        PlannedFault(rng.randrange(duration_us), "replace", rng.random(), 0, rng.random()) for _ in range(6)
    )


def _draw_moves(rng: random.Random, shards: int, duration_us: int) -> tuple[PlannedFault, ...]:
    """Randomly plan slot moves for a simulation run. Some of them temporarily empty a shard.

    Only half of the runs with several shards get any.
    """
    if shards == 1 or rng.random() < 0.5:
        return ()
    kinds = rng.choice((("move_slots",), ("move_slots", "move_slots", "empty_shard")))
    return tuple(
        PlannedFault(
            rng.randrange(duration_us), rng.choice(kinds), rng.random(), rng.randint(200_000, 2_000_000),
            rng.random(),
        )
        for _ in range(rng.randint(1, 6))
    )  # fmt: skip


def apply(sim: OperatedCluster, fault: PlannedFault) -> Undo:
    """Start a planned fault and return the function that ends it."""
    if fault.phase:
        return phase_faults.wait_for_phase(sim, fault)
    targets, act = FAULTS[fault.kind]
    machines = targets(sim, fault.pick)
    if not machines:
        return nothing
    sim.trace.fault(f"{fault.kind} {' '.join(machine.id for machine in machines)}")
    return act(sim, machines, fault)


Targets = Callable[[SimCluster, float], Sequence[Machine]]
Act = Callable[[OperatedCluster, Sequence[Machine], PlannedFault], Undo]


def _leaders(sim: SimCluster) -> list[Machine]:
    return [machine for machine in sim.machines_in_order if machine.node is not None and machine.node.leads]


def _one(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Select one node as the target of a fault.

    `pick` is a random number from 0 to 1. Below 0.5 it selects a leader, if there is one. Otherwise it
    selects any node.
    """
    leaders = _leaders(sim)
    pool = leaders if leaders and pick < 0.5 else sim.machines_in_order
    return (pool[int(pick * 1_000_003) % len(pool)],)


def _az(sim: SimCluster, pick: float) -> Sequence[Machine]:
    azs = sim.config.azs
    az = azs[int(pick * len(azs))]
    return [machine for machine in sim.machines_in_order if machine.az == az]


def _az_or_one(sim: SimCluster, pick: float) -> Sequence[Machine]:
    return _az(sim, pick * 2 % 1.0) if pick < 0.5 else _one(sim, pick * 2 % 1.0)


def _all(sim: SimCluster, pick: float) -> Sequence[Machine]:
    return sim.machines_in_order


def _last_shard(sim: SimCluster, pick: float) -> Sequence[Machine]:
    return [machine for machine in sim.machines_in_order if machine.shard == sim.shards[-1]]


def _some(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Select an arbitrary subset of the machines."""
    bits = int(pick * 1_000_003) % (1 << min(16, len(sim.machines_in_order)))
    return [machine for place, machine in enumerate(sim.machines_in_order) if bits >> place & 1]


def _victims(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Return the machines whose disks this run may corrupt, which are all in one availability zone.

    `pick`, a number from 0 to 1, selects the machine that is listed first.
    """
    pool = [machine for machine in sim.machines_in_order if machine.az == sim.config.azs[sim.config.victim]]
    first = int(pick * len(pool))
    return pool[first:] + pool[:first]


def _victim(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Select one machine in the only availability zone in which this run may corrupt disks."""
    return _victims(sim, pick)[:1]  # none if there are fewer nodes than AZs


def _leader(sim: SimCluster, pick: float) -> Sequence[Machine]:
    leaders = _leaders(sim)
    return (leaders[int(pick * len(leaders))],) if leaders else ()


def _pair(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Select a leader and another member of its shard."""
    leader = _leader(sim, pick)
    others = [machine for machine in sim.machines_in_order if leader and machine.shard == leader[0].shard]
    others = [machine for machine in others if machine is not leader[0]]
    return (leader[0], others[int(pick * 1_000_003) % len(others)]) if others else ()


def _followers(sim: SimCluster, pick: float) -> Sequence[Machine]:
    """Select all members of a shard except its leader."""
    return [
        machine
        for leader in _leader(sim, pick)
        for machine in sim.machines_in_order
        if machine.shard == leader.shard and machine is not leader
    ]


def _router(sim: SimCluster, pick: float) -> Sequence[Machine]:
    return () if sim.router is None else (sim.router,)


def _cut_pair(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Inject a network partition between two machines, and return a function that repairs it.

    The random number `fault.amount` decides whether one direction or both are cut.
    """
    first, second = machines[:1], machines[1:]
    undo = [sim.faults.cut(first, second)] if fault.amount < 0.75 else []
    undo += [sim.faults.cut(second, first)] if fault.amount > 0.25 else []

    def repair() -> None:
        for each in undo:
            each()

    return repair


def _isolate(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    directions = ("both", "both", "in", "out")
    direction = directions[int(fault.amount * 1_000_003) % 4]
    return sim.faults.isolate(machines, direction, clients=fault.amount < 0.2)


def _suspend(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    return sim.faults.suspend(machines, int(fault.amount * 5_000_000))


def _reset_links(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Break the connections on which followers forward commands to a leader. The leader notices it late."""
    process = machines[0].process
    for link in [] if process is None else links_to(process):
        link.reset(int(fault.amount**2 * fault.duration_us))
    return nothing


def _lose_leader(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    """Kill or isolate the current leader when the fault's duration has passed, even if it no longer leads."""

    def fail() -> None:
        if fault.amount < 0.5:
            sim.faults.kill(machines, lose_unsynced=fault.amount < 0.25)
        else:
            sim.faults.isolate(machines, "in" if fault.amount < 0.75 else "both")

    return fail


def _upgrade(sim: SimCluster, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
    go_back = sim.faults.change_engine(machines)
    return go_back if fault.amount < 0.3 else nothing


FAULTS: dict[str, tuple[Targets, Act]] = {
    "kill": (_az_or_one, lambda sim, machines, fault: sim.faults.kill(machines, lose_unsynced=False)),
    "power_cut": (_az_or_one, lambda sim, machines, fault: sim.faults.kill(machines, lose_unsynced=True)),
    "power_cut_all": (_all, lambda sim, machines, fault: sim.faults.kill(machines, lose_unsynced=True)),
    "kill_some": (
        _some,
        lambda sim, machines, fault: sim.faults.kill(machines, lose_unsynced=fault.amount < 0.5),
    ),
    "kill_at": (
        _one,
        lambda sim, machines, fault: sim.faults.kill_at(
            machines[0], int(fault.amount * 1_000), lose_unsynced=fault.amount < 0.5
        ),
    ),
    "pause": (_az_or_one, lambda sim, machines, fault: sim.faults.pause(machines)),
    "suspend": (_az_or_one, _suspend),
    "isolate": (_az_or_one, _isolate),
    "split": (_some, _isolate),
    "cut_pair": (_pair, _cut_pair),
    "clog": (_az_or_one, lambda sim, machines, fault: sim.faults.clog(machines)),
    "slow": (_az_or_one, lambda sim, machines, fault: sim.faults.slow(machines, int(fault.amount * 300_000))),
    "lossy": (
        _az_or_one,
        lambda sim, machines, fault: sim.faults.lossy(machines, fault.amount * 60, fault.amount * 20),
    ),
    "disk_full": (_az_or_one, lambda sim, machines, fault: sim.faults.disk_full(machines)),
    "disk_stall": (
        _az_or_one,
        lambda sim, machines, fault: sim.faults.disk_stall(
            machines, (3_000_000, 30_000_000)[fault.amount < 0.2]
        ),
    ),
    "fail_sync": (_one, lambda sim, machines, fault: sim.faults.fail_sync(machines[0])),
    "rot": (_victim, lambda sim, machines, fault: sim.faults.rot(machines[0])),
    "wipe": (_victim, lambda sim, machines, fault: sim.faults.wipe(machines[0])),
    "misdirect": (_victim, lambda sim, machines, fault: sim.faults.misdirect(machines[0])),
    "clock_jump": (
        _az_or_one,
        lambda sim, machines, fault: sim.faults.jump_clock(machines, int(fault.amount**3 * 10_000_000)),
    ),
    "wall_jump": (
        _az_or_one,
        lambda sim, machines, fault: sim.faults.jump_wall(
            machines, int((fault.amount - 0.5) * 7_200_000_000)
        ),
    ),
    "engine_kill": (_one, lambda sim, machines, fault: sim.faults.kill_engine(machines[0])),
    "engine_hang": (
        _one,
        lambda sim, machines, fault: sim.faults.hang_engine(
            machines[0], 11_000_000 if fault.amount < 0.1 else fault.duration_us
        ),
    ),
    "break_feed": (_one, lambda sim, machines, fault: sim.faults.break_feed(machines[0])),
    "transfer": (_leader, lambda sim, machines, fault: sim.faults.transfer(machines[0])),
}
DRAWN = tuple(sorted(FAULTS))
CENTURY_US = 100 * 365 * 86_400_000_000
# These faults are drawn separately, or only added by fault profiles.
FAULTS |= {
    "upgrade": (_az_or_one, _upgrade),
    "replace": (_all, lambda sim, machines, fault: sim.planned.replace_one_in_each(fault)),
    "lose_member": (_victim, lambda sim, machines, fault: sim.faults.lose(machines[0])),
    "replace_several": (_one, lambda sim, machines, fault: sim.planned.replace_several(machines, fault)),
    "kill_between_calls": (_az_or_one, disk_calls.kill_between_calls),
    "late_responses": (_az_or_one, late_answers.delay_responses),
    "late_replies": (_az_or_one, late_answers.delay_replies),
    "isolate_shard": (_last_shard, lambda sim, machines, fault: sim.faults.isolate(machines)),
    "change_passwords": (_all, passwords.change_repeatedly),
    "far_clock": (_one, lambda sim, machines, fault: sim.faults.jump_wall(machines, CENTURY_US)),
    "far_leader_clock": (_leader, lambda sim, machines, fault: sim.faults.jump_wall(machines, CENTURY_US)),
    "mismatch": (_leader, unlogged_changes.report_mismatch),
    "flush_in_script": (_leader, unlogged_changes.flush_in_script),
    "full_nodes": (_leader, full_nodes.refuse_forwarders),
    "reset_after_handshake": (_all, handshakes.reset_after_handshake),
    "pause_in_handshake": (_all, handshakes.pause_in_handshake),
    "pause_router": (_router, router_process.pause),
    "starve_router": (_router, router_process.starve),
    "restart_router": (_router, router_process.restart),
    "engine_slow": (
        _one,
        lambda sim, machines, fault: sim.faults.slow_engine(machines[0], int(fault.amount * 200_000)),
    ),
    "pause_followers": (_followers, lambda sim, machines, fault: sim.faults.pause(machines)),
    "lose_leader": (_leader, _lose_leader),
    "reset_links": (_leader, _reset_links),
    "load": (_leader, restore.load),
    "move_slots": (_leader, lambda sim, machines, fault: sim.planned.move_some(machines, fault)),
    "empty_shard": (_leader, lambda sim, machines, fault: sim.planned.empty_shard(machines[0].shard)),
    "delay_acks": (
        _pair,
        lambda sim, machines, fault: sim.faults.delay_acks(machines[0], machines[1]),
    ),
    "topple": (
        _one,
        lambda sim, machines, fault: sim.faults.topple(machines[0].shard, int(fault.amount * 200_000)),
    ),
    "tear": (_az, triggered.tear),
    "long_script": (_leader, triggered.long_script),
    "rot_log": (_victims, triggered.rot_log),
    "lose_snapshots": (_victims, triggered.lose_snapshots),
    "crowd": (_leader, triggered.crowd),
    "forget": (_victims, triggered.forget),
    "forget_lost_vote": (_victims, triggered.forget_lost_vote),
    "unmount_volumes": (
        _one,
        lambda sim, one, fault: start_without_volumes(sim, one[0].shard, fault.duration_us),
    ),
    "damage_last_batch": (_victims, disk_damage.damage_last_batch),
    "restore_old_disk": (_victims, disk_damage.restore_old_disk),
    "wipe_zone": (_victims, disk_damage.wipe_zone),
    "crash_engines": (_all, triggered.crash_engines),
    "overtake": (_pair, triggered.overtake),
    "flip": (_one, lambda sim, machines, fault: sim.faults.flip(machines[0])),
    "lull": (_all, lambda sim, machines, fault: sim.faults.lull()),
    "misread": (_all, lambda sim, machines, fault: sim.faults.misread(machines)),
}
