"""The variations (variations.py) that add faults to a random run."""

import random
from collections.abc import Iterable, Iterator
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.faults.inputs import has_wrong_clocks
from azimuth.cluster.sim.faults.timeouts import DEFAULT
from azimuth.cluster.sim.kernel.config import FinalOperation, PlannedFault, SimConfig

# These profiles lead to one exact sequence of events, which further faults would prevent.
EXACT_PROFILES: Final = frozenset(
    {
        "deaf leaders", "deposed leaders", "forgetting", "frozen leaders", "hung followers", "late acks",
        "leaders in a row", "maintenance", "overtaken",
    }
)  # fmt: skip
LATE_REPLY_US_MAX: Final = 600_000  # less than a forwarder waits for a primary
CHECK_PASS_US_MAX: Final = 1_500_000
FULL_US_MAX: Final = 600_000
FAR_CLOCK_US_MAX: Final = 1_500_000
ROUTER_FAULT_US_MAX: Final = 900_000
FINAL_ROUND_TRIP_MS_MAX: Final = 30


def add_kills_between_disk_calls(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a node or a zone that is killed between disk calls throughout the run.

    The segments are small, so that the WAL often creates and deletes files. A sync of one directory does not
    cover another, as POSIX allows.
    """
    if config.plot in EXACT_PROFILES:
        return config
    fault = PlannedFault(0, "kill_between_calls", rng.random(), config.duration_us, rng.random())
    return _with(replace(config, segment_bytes=4 << 10, names_in_any_order=True), [fault])


def add_learners(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a change that replaces several members of a shard at once, instead of the
    replacements of single members."""
    if config.plot in EXACT_PROFILES:
        return config
    begins_us, learning_us = (rng.randrange(config.duration_us // 3) for _ in range(2))
    fault = PlannedFault(begins_us, "replace_several", rng.random(), 300_000 + learning_us, rng.random())
    kept = tuple(fault for fault in config.faults if fault.kind != "replace")
    spare_azs = tuple(rng.sample(config.azs, len(config.azs)))
    return _with(replace(config, spare_azs=spare_azs, faults=kept), [fault])


def add_uneven_disks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with fast disks in some machines, and slow disks in the others."""
    if config.plot in EXACT_PROFILES or config.plot == "slow disks":
        return config
    has_short_timeouts = config.raft.election_timeout_min_ms < DEFAULT.election_timeout_min_ms
    slow_us = 2_000 if has_short_timeouts else rng.choice((2_000, 5_000, 20_000))
    return replace(config, uneven_disks=True, sync_max_us=max(config.sync_max_us, slow_us))


def add_late_answers(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with late responses of Raft, and with late replies to forwarders if it has any."""
    if config.plot in EXACT_PROFILES:
        return config
    timeout_us = config.raft.election_timeout_max_ms * 1000
    faults = list(_in_sequence(rng, config, ("late_responses",), 3 * timeout_us))
    if config.plain or config.router:
        faults += _in_sequence(rng, config, ("late_replies",), LATE_REPLY_US_MAX)
    return _with(config, faults)


def add_router_faults(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with pauses, starvation and restarts of its router, if it has one."""
    if not config.router:
        return config
    kinds = ("pause_router", "starve_router", "restart_router")
    return _with(config, _in_sequence(rng, config, kinds, ROUTER_FAULT_US_MAX))


def add_final_engine_crashes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a crash of all engines at the end of its faults, if its elections are faster
    than the restart of an engine. The end of a slow engine could be reported after the last fault."""
    if any(fault.kind == "engine_slow" for fault in config.faults):
        return config
    has_short_timeouts = config.raft.election_timeout_min_ms < DEFAULT.election_timeout_min_ms
    if config.plot in EXACT_PROFILES or config.leaves_no_doubt or not has_short_timeouts:
        return config
    return _with(config, [PlannedFault(config.duration_us - 30_000, "crash_engines", rng.random(), 0)])


def add_final_move(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a slot move that must succeed after the healing, if it has several shards. Runs
    with a router stay unchanged, because this move may hold commands longer than a router waits."""
    return config if config.shards == 1 or config.router else _with_final_operation(config, "move")


def add_final_failover(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a planned failover that must succeed after the healing. Runs with wrong clocks
    stay unchanged, because a node refuses a target whose clock is far ahead."""
    return config if has_wrong_clocks(config) else _with_final_operation(config, "failover")


def _with_final_operation(config: SimConfig, operation: FinalOperation) -> SimConfig:
    """Return `config` with `operation`, unless the run has a condition that the healing does not end: a
    migration, mixed engine versions, nearly full or very slow disks, or a long round trip."""
    is_slow = config.plot == "slow disks" or config.raft.round_trip_ms > FINAL_ROUND_TRIP_MS_MAX
    if is_slow or config.sources or any(fault.kind in ("upgrade", "crowd") for fault in config.faults):
        return config
    return replace(config, final_operations=(*config.final_operations, operation))


def add_password_changes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with changes of the password under open connections, if it has users and a forwarder.
    Tickets need nodes whose wall clocks agree."""
    has_wrong_clocks = any(fault.kind == "wall_jump" for fault in config.faults)
    if not (config.users and (config.plain or config.router)) or has_wrong_clocks:
        return config
    return _with(config, [PlannedFault(0, "change_passwords", rng.random(), config.duration_us)])


def add_far_clocks(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with one machine at a time whose wall clock is so far ahead that every key's expiry is
    over. No checker excuses a key that is lost by that. Tickets and zone reads need clocks that agree."""
    kinds = {fault.kind for fault in config.faults}
    if config.plot in EXACT_PROFILES or config.leaves_no_doubt or config.reads_at_replicas:
        return config
    if kinds & {"wall_jump", "change_passwords"}:
        return config
    return _with(config, _in_sequence(rng, config, ("far_clock", "far_leader_clock"), FAR_CLOCK_US_MAX))


def add_full_nodes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with shards whose nodes have no room for forwarded clients, if it has a forwarder."""
    if config.plot in EXACT_PROFILES or not (config.plain or config.router):
        return config
    return _with(config, _in_sequence(rng, config, ("full_nodes",), FULL_US_MAX))


def add_unlogged_changes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with replicas that are repaired, if it has snapshots, and with scripts that hide a
    flush, if it is not plain."""
    kinds = ("mismatch",) * (config.snapshot_bytes > 0) + ("flush_in_script",) * (not config.plain)
    if config.plot in EXACT_PROFILES or config.leaves_no_doubt or not kinds:
        return config
    return _with(config, _in_sequence(rng, config, kinds, CHECK_PASS_US_MAX))


def _in_sequence(
    rng: random.Random, config: SimConfig, kinds: tuple[str, ...], duration_us_max: int
) -> Iterator[PlannedFault]:
    """Yield faults of `kinds` that do not overlap, and that end before the liveness phase."""
    at_us = rng.randrange(duration_us_max // 2)
    while at_us + (duration_us := rng.randint(duration_us_max // 10, duration_us_max)) < config.duration_us:
        yield PlannedFault(at_us, rng.choice(kinds), rng.random(), duration_us, rng.random())
        at_us += duration_us + rng.randint(1, duration_us_max)


def _with(config: SimConfig, faults: Iterable[PlannedFault]) -> SimConfig:
    return replace(config, faults=tuple(sorted((*config.faults, *faults), key=lambda fault: fault.at_us)))
