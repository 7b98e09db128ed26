"""Draw the Raft timeouts of a random run, from below the defaults to those for the longest round trip.

Faults are planned for the default timeouts. A run with other timeouts multiplies its times by the same
factor, and divides its rates by it. So its faults still outlast elections, and it has no more operations.
"""

import math
import random
from dataclasses import replace
from typing import Final

from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX, ROUND_TRIP_MS_MAX, RaftConfig
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig

SHARE: Final = 0.3  # of the runs whose fault profile can be scaled
ROUND_TRIP_SHARE: Final = 0.3  # of these; the others state their timeouts
# The other profiles wait for states of the disk or the engine, which last equally long with all timeouts.
SCALABLE_PROFILES: Final = frozenset(
    {
        "", "deaf leaders", "deposed leaders", "forwarded writes", "frozen leaders", "leaders in a row",
        "maintenance", "pipelines",
    }
)  # fmt: skip
TIMEOUTS_MIN_MS: Final = (60, 100, 300, 450, 750, 1_200, 1_500, 3_000)
ROUND_TRIPS_MS: Final = (5, 12, 30, 80, 200, ROUND_TRIP_MS_MAX)
DURATION_US_MAX: Final = 16_000_000  # idle virtual time costs CPU time too
TICK_MS_MAX: Final = 50
DEFAULT: Final = RaftConfig()


def draw_timeouts(config: SimConfig) -> SimConfig:
    """Return `config`, for some seeds with other Raft timeouts and with all times scaled to them."""
    rng = random.Random(f"timeouts {config.seed}")
    if rng.random() >= SHARE or config.plot not in SCALABLE_PROFILES or config.sources:
        return config
    if rng.random() < ROUND_TRIP_SHARE:
        return _with_round_trip(config, rng.choice(ROUND_TRIPS_MS))
    timing = scaled_timing(rng.choice(TIMEOUTS_MIN_MS))
    return with_timing(config, _with_other_ratios(rng, timing) if rng.random() < 0.5 else timing)


def scaled_timing(timeout_min_ms: int) -> RaftConfig:
    """Return the default timeouts, scaled to `timeout_min_ms` as by `azimuth up --election-timeout-ms`."""
    factor = timeout_min_ms / DEFAULT.election_timeout_min_ms
    return RaftConfig(
        election_timeout_min_ms=timeout_min_ms,
        election_timeout_max_ms=round(DEFAULT.election_timeout_max_ms * factor),
        heartbeat_ms=int(DEFAULT.heartbeat_ms * factor),
        lease_ms=int(DEFAULT.lease_ms * factor),
    )


def _with_other_ratios(rng: random.Random, timing: RaftConfig) -> RaftConfig:
    """Return `timing` with a random maximum timeout, lease and heartbeat, within the limits of RaftConfig."""
    timeout_ms = timing.election_timeout_min_ms
    lease_ms = int(timeout_ms * 100 / (100 + DRIFT_PERCENT_MAX) * rng.choice((0.6, 0.8, 1.0)))
    return replace(
        timing,
        election_timeout_max_ms=int(timeout_ms * rng.choice((1.5, 2, 3))),
        lease_ms=lease_ms,
        heartbeat_ms=max(DEFAULT.tick_ms, int(lease_ms * rng.choice((0.15, 0.3, 0.6)))),
    )


def _with_round_trip(config: SimConfig, round_trip_ms: int) -> SimConfig:
    """Return `config` with links that have this round trip, and with the timeouts that follow from it."""
    config = with_timing(config, RaftConfig.for_round_trip(round_trip_ms))
    one_way_us = round_trip_ms * 500
    return replace(
        config,
        delay_min_us=config.delay_min_us + one_way_us,
        delay_max_us=config.delay_max_us + one_way_us,
        chunk_bytes=max(config.chunk_bytes, 4_000),  # each chunk of a snapshot can take a round trip
    )


def with_timing(config: SimConfig, timing: RaftConfig) -> SimConfig:
    """Return `config` with the timeouts of `timing`, and with its faults, waits and rates scaled to them."""
    factor = timing.election_timeout_max_ms / DEFAULT.election_timeout_max_ms
    tick_ms = min(int(config.raft.tick_ms * factor), timing.heartbeat_ms // 2, TICK_MS_MAX)
    raft = replace(
        config.raft,
        election_timeout_min_ms=timing.election_timeout_min_ms,
        election_timeout_max_ms=timing.election_timeout_max_ms,
        heartbeat_ms=timing.heartbeat_ms,
        lease_ms=timing.lease_ms,
        round_trip_ms=timing.round_trip_ms,
        tick_ms=max(DEFAULT.tick_ms, tick_ms),
    )
    duration_us = min(int(config.duration_us * factor), DURATION_US_MAX)
    # A run that would last too long keeps its last faults, because some profiles end with theirs.
    skipped_us = int(config.duration_us * factor) - duration_us
    faults = (_scaled(fault, factor, skipped_us) for fault in config.faults)
    # A shortened run also has fewer operations, which pay for the CPU time of its additional heartbeats.
    rate_factor = math.sqrt(duration_us / (duration_us + skipped_us)) * config.duration_us / duration_us
    # Timeouts below the defaults suit only fast disks and networks.
    is_fast = timing.election_timeout_min_ms < DEFAULT.election_timeout_min_ms
    return replace(
        config,
        raft=raft,
        duration_us=duration_us,
        faults=tuple(fault for fault in faults if fault.at_us >= 0),
        workloads=tuple(
            replace(work, ops_per_second=work.ops_per_second * rate_factor) for work in config.workloads
        ),
        unavailable_wait_us=int(config.unavailable_wait_us * max(1.0, factor)),
        op_timeout_us=int(config.op_timeout_us * max(1.0, factor)),
        primaries_return_after_us=int(config.primaries_return_after_us * factor),
        replica_readers=config.replica_readers if factor <= 2 else 0,  # their rate is fixed
        sync_max_us=min(config.sync_max_us, 2_000) if is_fast else config.sync_max_us,
        delay_max_us=min(config.delay_max_us, 4_000) if is_fast else config.delay_max_us,
    )


def _scaled(fault: PlannedFault, factor: float, skipped_us: int) -> PlannedFault:
    return replace(
        fault, at_us=int(fault.at_us * factor) - skipped_us, duration_us=int(fault.duration_us * factor)
    )


def add_uneven_timeouts(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with members whose timeouts differ."""
    return replace(config, uneven_timeouts=True)
