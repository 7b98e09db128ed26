"""Draw the random runs in which the clients use a router.

A router's polls cost CPU time, so these runs are short. Their faults are frequent and hit primaries, and
their commits are slow, so that most faults find commands in flight.
"""

import random
from dataclasses import replace
from typing import Final, get_args

from azimuth.cluster.sim.kernel.config import (
    CacheCheckName,
    ForwarderCheck,
    PlannedFault,
    SimConfig,
    WorkloadConfig,
)

PLOT: Final = "router"
SHARE: Final = 0.25  # of the runs of these profiles, which are the most frequent ones:
REPLACED_PROFILES: Final = ("", "pipelines")
DURATION_US: Final = 2_000_000
PLAIN_SHARE: Final = 0.25  # the profile "forwarded writes" also has plain clusters with a router
OP_TIMEOUTS_US: Final = (300_000, 8_000_000, 8_000_000)  # the first ends during most failovers
CHECKS_PER_RUN: Final = 3
_LEADER_FAULTS: Final = (
    "kill", "power_cut", "pause", "isolate", "engine_kill", "transfer", "reset_links", "power_cut_all",
)  # fmt: skip
_KINDS: Final = ("counter", "list", "register", "queue", "script", "transaction", "bank")


def draw_router(config: SimConfig) -> SimConfig:
    """Return `config`, for some seeds changed to a run with a router."""
    rng = random.Random(f"router {config.seed}")
    if config.router:
        return _with_options(rng, config)
    if config.plot not in REPLACED_PROFILES or config.sources or rng.random() >= SHARE:
        return config
    return add_router(rng, config)


def _with_options(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with random ways for its router to reach the nodes, and with a pipeline order."""
    return replace(
        config,
        load_balancer=rng.random() < 0.6,
        misrouted_percent=rng.choice((0.0, 0.0, 10.0)),
        pipeline_order=rng.choice(("total", "slot")),
    )


def add_router(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a router, with workloads for it, and with faults of primaries and slot moves.

    Half of the runs keep their other faults.
    """
    is_plain = rng.random() < PLAIN_SHARE
    faults = _draw_failovers(rng) + ([] if is_plain else _draw_moves(rng))
    if rng.random() < 0.5:
        faults += [fault for fault in config.faults if fault.at_us < DURATION_US]
    kinds = ("pipeline", "broadcast", *rng.sample(_KINDS, 2))
    return replace(
        _with_options(rng, config),
        plot=PLOT,
        router=True,
        forwarder_checks=tuple(rng.sample(get_args(ForwarderCheck), CHECKS_PER_RUN)),
        plain=is_plain,
        shards=1 if is_plain else rng.choice((2, 2, 3)),
        azs=config.azs[:3],
        replicas=2,
        victim=config.victim % 3,
        spare_azs=tuple(az for az in config.spare_azs if az in config.azs[:3]),
        users=rng.random() < 0.5,
        duration_us=DURATION_US,
        faults=tuple(sorted(faults, key=lambda fault: fault.at_us)),
        workloads=tuple(WorkloadConfig(kind, 2, 20.0, keys=1, depth=rng.choice((1, 4))) for kind in kinds),
        op_timeout_us=rng.choice(OP_TIMEOUTS_US),
        unavailable_wait_us=1_000_000,
        sync_max_us=rng.choice((2_000, 20_000, 40_000)),
        replica_readers=0,
        followers=0,
        silence_us=0,
    )


def add_caches(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a client-side cache of each kind, if its router has other checks."""
    if not (config.router and config.forwarder_checks):
        return config
    return replace(config, forwarder_checks=(*config.forwarder_checks, *get_args(CacheCheckName)))


def add_client_lists(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a client that lists the clients, if its router has other checks."""
    if not (config.router and config.forwarder_checks):
        return config
    return replace(config, forwarder_checks=(*config.forwarder_checks, "listed"))


def add_state_changes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a client that changes its connection's state, if its router has other checks."""
    if not (config.router and config.forwarder_checks):
        return config
    return replace(config, forwarder_checks=(*config.forwarder_checks, "record"))


def keep_mset_whole(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with the default of `--cross-slot`, if it has a router."""
    return replace(config, cross_slot="auto") if config.router else config


def add_long_outage(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a shard that lacks a quorum for several times as long as a command waits, and with
    a client that measures its waits. The router itself must have no faults, which would delay replies too."""
    if config.plot != PLOT or config.plain or any(fault.kind.endswith("_router") for fault in config.faults):
        return config
    outage = PlannedFault(rng.randrange(100_000), "pause_followers", rng.random(), DURATION_US * 3 // 4)
    return replace(
        config,
        primary_wait_us=rng.randint(150_000, 300_000),
        faults=tuple(sorted((*config.faults, outage), key=lambda fault: fault.at_us)),
        forwarder_checks=(*config.forwarder_checks, "outage"),
    )


def _draw_failovers(rng: random.Random) -> list[PlannedFault]:
    faults = []
    for at_us in range(rng.randrange(100_000, 300_000), DURATION_US, 500_000):
        kind = rng.choice(_LEADER_FAULTS)
        leader = rng.uniform(0.0, 0.5) if kind == "engine_kill" else rng.uniform(0.5, 0.75)
        faults.append(PlannedFault(at_us, kind, leader, rng.randint(100_000, 500_000), rng.random()))
    return faults


def _draw_moves(rng: random.Random) -> list[PlannedFault]:
    return [
        PlannedFault(rng.randrange(DURATION_US), "move_slots", rng.random(), 1_000_000, rng.random())
        for _ in range(rng.choice((0, 2, 4)))
    ]
