"""Draw the variations (variations.py) that give a random run the inputs of real programs, and lower limits.

These follow the scaling of a run's timeouts, so they derive their rates from the run's duration.
"""

import random
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.kernel.config import (
    LoweredLimit,
    PlannedFault,
    ReferenceLoad,
    SimConfig,
    WorkloadConfig,
)
from azimuth.cluster.sim.key_slots import SLOTS_WITH_KEYS_MAX
from azimuth.cluster.sim.limits import LIMITS

CLOCK_FAULTS: Final = ("clock_jump", "wall_jump", "suspend")
# These profiles need few operations, or little data, to reach their states.
QUIET_PROFILES: Final = (
    "crowded disks", "deposed leaders", "forgetting", "frozen leaders", "left behind", "overtaken",
)  # fmt: skip
SMALL_VALUE_BYTES_MAX: Final = 6_000
BACKPRESSURE_LIMITS: Final = (
    "native.backpressure_bytes",
    "native.stream_window_bytes",
    "native.unsent_bytes_max",
    "native.unaccepted_bytes_max",
    "native.socket_bytes_max",
)
MOVE_US: Final = 1_000_000  # for which a slot move is retried
CHUNK_BYTES_MIN: Final = 500  # for the transfer of a snapshot with many more keys


def has_wrong_clocks(config: SimConfig) -> bool:
    """Return whether the clocks of a run drift or jump."""
    return bool(config.drift_percent) or any(fault.kind in CLOCK_FAULTS for fault in config.faults)


def add_sessions(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with keys that expire during the run, if its wall clocks can agree as their checker
    requires."""
    if has_wrong_clocks(config) or config.plot in QUIET_PROFILES:
        return config
    return _with_workload(config, WorkloadConfig("session", 2, _rate(config, 80), keys=rng.choice((1, 3, 8))))


def add_subscribers(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with many subscribers, which begin at different times and of which some read slowly.

    Most runs without a forwarder stay unchanged, because their subscribers have no position to resume from.
    """
    if config.plot in QUIET_PROFILES or not (config.plain or config.router or rng.random() < 0.15):
        return config
    kind = rng.choice(("broadcast", "broadcast", "message"))
    work = WorkloadConfig(kind, rng.choice((4, 10)), _rate(config, 120), keys=rng.choice((1, 3)), depth=4)
    return replace(_with_workload(config, work), has_varied_subscribers=True)


def add_reference_clients(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with clients that compare every reply with a reference (sim/reference_client.py), and
    in most runs with several shards with moves of their slots.

    A migration's checker allows no further keys, and a tiny limit for commands allows no repeated arguments.
    """
    if (
        config.plot in QUIET_PROFILES
        or config.sources
        or 0 < config.command_bytes_max < SMALL_VALUE_BYTES_MAX
    ):
        return config
    load = ReferenceLoad(
        keys=rng.choice((4, 12, 12, 60)),
        commands=rng.choice((60, 150)),
        # The product's limits are 32 reads at first, 64 commands in a batch, and 1,024 commands in flight.
        pipeline_commands_max=rng.choices((10, 40, 150, 1_100), (6, 6, 3, 1))[0],
        repeats_max=rng.choice((2, 4, 12)),
        slow_reader_percent=rng.choice((0.0, 30.0)),
    )
    config = replace(config, reference_load=load, chunk_bytes=max(config.chunk_bytes, CHUNK_BYTES_MIN))
    if config.shards == 1 or config.leaves_no_doubt:
        return config
    moves = (
        PlannedFault(rng.randrange(config.duration_us), "move_slots", rng.random(), MOVE_US, rng.random())
        for _ in range(rng.choice((0, 2, 3)))
    )
    faults = (*config.faults, *moves)
    slots = rng.randint(1, SLOTS_WITH_KEYS_MAX)  # so that a move has several steps with keys
    return replace(config, faults=faults, reference_load=replace(load, slots=slots))


def add_early_reader(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a client that reads the keys of uncommitted writes (sim/early_reader.py). A
    migration's checker allows no further keys."""
    return config if config.plot in QUIET_PROFILES or config.sources else replace(config, early_reader=True)


def add_racing_clients(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with clients that check the order of arrival (sim/racing_clients.py).

    A command loses its place under backpressure. So these runs have neither large values nor small buffers.
    """
    if (
        config.plot in QUIET_PROFILES
        or config.sources
        or config.command_bytes_max
        or has_large_values(config)
    ):
        return config
    limits = tuple(limit for limit in config.limits if limit.name not in BACKPRESSURE_LIMITS)
    return replace(config, racing_clients=True, limits=limits)


def add_bursts(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a few bursts of concurrent operations (sim/simulation.py)."""
    return config if config.plot in QUIET_PROFILES else replace(config, bursts=rng.randint(2, 6))


def lower_limits(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a random subset of the product's limits lowered.

    A run with large values stays unchanged. It reaches the real limits, and would need too many small steps.
    """
    if has_large_values(config):
        return config
    share = rng.choice((0.3, 0.6, 0.9))
    limits = []
    for name, values in LIMITS.items():
        own_rng = random.Random(f"{name} {config.seed}")  # so that a new limit changes no other
        if own_rng.random() < share:
            limits.append(LoweredLimit(name, own_rng.choice(values)))
    return replace(config, limits=tuple(limits))


def has_large_values(config: SimConfig) -> bool:
    sizes = [size for work in config.workloads for size in work.sizes.choices]
    return max([config.command_bytes_max, *sizes]) > SMALL_VALUE_BYTES_MAX


def _rate(config: SimConfig, operations: int) -> float:
    """Return the operations per second that amount to `operations` in the whole run."""
    return operations * 1e6 / config.duration_us


def _with_workload(config: SimConfig, work: WorkloadConfig) -> SimConfig:
    """Return `config` with `work`, which replaces a workload of its kind and keeps that one's value sizes."""
    if all(other.kind != work.kind for other in config.workloads):
        return replace(config, workloads=(*config.workloads, work))
    workloads = (replace(work, sizes=old.sizes) if old.kind == work.kind else old for old in config.workloads)
    return replace(config, workloads=tuple(workloads))
