"""The variation (variations.py) in which the router reads from the replicas in its own zone."""

import random
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.faults.further_faults import EXACT_PROFILES
from azimuth.cluster.sim.faults.inputs import has_wrong_clocks
from azimuth.cluster.sim.kernel.config import CheckName, LoweredLimit, PlannedFault, SimConfig, WorkloadConfig
from azimuth.cluster.sim.limits import LIMITS

SNAPSHOT_BYTES: Final = 4_000  # in a run that had no snapshots, whose nodes would have no wall clock
CONNECT_US: Final = 500_000
_RETRY: Final = "router.zone_reads.RETRY_US"
_SHARED_KINDS: Final = ("register", "list", "counter", "session")
_MOVES: Final = ("move_slots", "empty_shard")
_ZONE_FAULTS: Final = ("isolate", "isolate", "clog", "slow", "pause", "kill")


def add_zone_reads(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a mode of reading for its router, if the router and the nodes can use one.

    Most runs lose a part of their faults, because a replica gets no reads while its shard has no primary.
    Some clients bypass the router, so that there are writes which it has not seen. The nodes of the router's
    zone get a fault of their own, which lasts longer than the bound of `zone-session` in some runs.
    """
    if not (config.router and config.native and config.read_mode == "lease") or config.sources:
        return config
    zone = rng.choice(config.azs[1:] if rng.random() < 0.6 else config.azs)  # primaries begin in the first
    if config.plot not in EXACT_PROFILES and rng.random() < 0.85:
        config = _with_fewer_faults(rng, config)
    faults = [*config.faults, *_draw_faults(rng, config, zone)]
    kind = rng.choice(_SHARED_KINDS[:-1])
    workloads = [work for work in config.workloads if work.kind != kind]
    workloads.append(WorkloadConfig(kind, 3, 90.0, keys=1, depth=rng.choice((1, 4))))
    changes_users = any(fault.kind == "change_passwords" for fault in config.faults)
    checks: tuple[CheckName, ...] = ("expiry", "other_writer")
    checks += ("permission",) if changes_users else ()
    return replace(
        config,
        router_zone=zone,
        read_from=rng.choice(("zone", "zone-session")),
        snapshot_bytes=config.snapshot_bytes or SNAPSHOT_BYTES,
        workloads=tuple(replace(work, direct_clients=int(work.kind in _SHARED_KINDS)) for work in workloads),
        forwarder_checks=(*config.forwarder_checks, *checks),
        faults=tuple(sorted(faults, key=lambda one: one.at_us)),
        engine_lag_us=config.engine_lag_us or rng.choice((0, 15_000, 15_000)),  # so that replicas are behind
    )


def in_zone(config: SimConfig, zone: str) -> float:
    """Return the `pick` with which a fault for a zone or a node selects all nodes of `zone`."""
    return ([*map(str, config.azs)].index(zone) + 0.5) / len(config.azs) / 2


def _with_fewer_faults(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with its slot moves, in half of the runs with its changes of users, and with a few of
    its other faults, which begin when the clients have had time to connect to the replicas. A replica that
    has failed soon gets reads again."""
    changes = _MOVES if rng.random() < 0.5 else (*_MOVES, "change_passwords")
    others = [one for one in config.faults if one.kind not in changes and one.at_us >= CONNECT_US]
    kept = rng.sample(others, min(len(others), rng.randrange(4)))
    return replace(
        config,
        faults=tuple(one for one in config.faults if one.kind in changes or one in kept),
        limits=tuple(dict.fromkeys((*config.limits, LoweredLimit(_RETRY, LIMITS[_RETRY][0])))),
    )


def _draw_faults(rng: random.Random, config: SimConfig, zone: str) -> list[PlannedFault]:
    if config.leaves_no_doubt or config.plot in EXACT_PROFILES:
        return []
    kinds = [rng.choice(_ZONE_FAULTS)] if rng.random() < 0.6 else []
    kinds += ["wall_jump"] if config.wall_clocks_apart_us and has_wrong_clocks(config) else []
    durations_us = (100_000, config.duration_us * 9 // 20)
    return [
        PlannedFault(
            rng.randrange(config.duration_us // 4, config.duration_us // 2),
            kind,
            in_zone(config, zone),
            rng.choice(durations_us),
            rng.random(),
        )
        for kind in kinds
    ]
