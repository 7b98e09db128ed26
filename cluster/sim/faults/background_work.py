"""Draws what makes background jobs long enough to overlap with operations and faults.

A shard with 60 keys and batches of one key takes as many steps as one with 60,000 keys and the real batches,
and costs far less CPU time.
"""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.faults.further_faults import EXACT_PROFILES
from azimuth.cluster.sim.faults.inputs import CHUNK_BYTES_MIN, QUIET_PROFILES, has_large_values
from azimuth.cluster.sim.faults.phase_faults import PHASE_FAULTS
from azimuth.cluster.sim.kernel.config import LoweredLimit, PlannedFault, SimConfig
from azimuth.cluster.sim.kernel.phases import MOVE_PHASES, NODE_PHASES
from azimuth.cluster.sim.limits import JOB_LIMITS

SLOW_BATCH_US: Final = 30_000  # with slower batches, long jobs would exceed the deadlines of a run
_REPEATING_FAULTS: Final = ("cut_leaders", "duplicate_messages")  # they act again at later phases


def draw_background_work(config: SimConfig, phases: Sequence[str] = ()) -> SimConfig:
    """Return `config` with resting keys, functions, slow jobs in small batches, and faults at phases.

    The faults wait for some of `phases`, by default for those inside the nodes. A name that is repeated is
    drawn more often.
    """
    rng = random.Random(f"background work {config.seed}")
    phases = phases or [name for name in NODE_PHASES if config.shards > 1 or name not in MOVE_PHASES]
    batch_us = config.sync_max_us + 2 * (config.delay_max_us + config.region_delay_us + config.turn_us)
    is_slow = batch_us + 4 * config.engine_read_us > SLOW_BATCH_US
    limits = {limit.name: limit for limit in (*config.limits, *(() if is_slow else _draw_limits(config)))}
    if not (config.sources or config.plot in QUIET_PROFILES):  # a migration needs an empty cluster
        config = replace(
            config,
            resting_keys=config.shards * (6 if is_slow else rng.choice((15, 60, 60))),
            move_clients=True,
            damaged_copy_percent=random.Random(f"damaged copies {config.seed}").choice((0, 0, 25)),
            chunk_bytes=max(config.chunk_bytes, CHUNK_BYTES_MIN),
        )
    return replace(
        config,
        functions=not config.sources,
        job_key_us=rng.choice((50, 500, 1_500)),
        varies_archive=True,
        limits=tuple(limits.values()),
        faults=(*config.faults, *_draw_phase_faults(rng, config, phases)),
    )


def _draw_limits(config: SimConfig) -> Iterator[LoweredLimit]:
    for name, values in JOB_LIMITS.items():
        rng = random.Random(f"job limit {name} {config.seed}")  # so that a new limit changes no other
        share = 0.8 if "slot_moves" in name else 0.4
        if rng.random() < share and not ("BYTES" in name and has_large_values(config)):
            yield LoweredLimit(name, rng.choice(values))


def _draw_phase_faults(
    rng: random.Random, config: SimConfig, phases: Sequence[str]
) -> Iterator[PlannedFault]:
    if config.leaves_no_doubt or config.plot in EXACT_PROFILES:
        return
    for kind in rng.choices((*PHASE_FAULTS, *_REPEATING_FAULTS), k=rng.choice((0, 2, 4, 6))):
        timeouts = rng.choice((6, 10) if kind in _REPEATING_FAULTS else (0.2, 1, 2, 5))
        duration_us = int(timeouts * rng.uniform(0.7, 1.3) * config.raft.election_timeout_max_ms * 1000)
        at_us = int(rng.random() ** 2 * 0.8 * config.duration_us)
        yield PlannedFault(at_us, kind, rng.random(), duration_us, rng.random(), rng.choice(phases))
