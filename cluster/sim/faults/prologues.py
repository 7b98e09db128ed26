"""The variations (variations.py) that begin a run with an exact sequence of faults.

Such a sequence needs a healthy cluster to reach its state, so the run's other faults are delayed until it has
ended. Each leads to behaviour that the manual allows, and that random faults almost never cause.
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.faults.further_faults import EXACT_PROFILES
from azimuth.cluster.sim.faults.profiles import BOTH_WAYS
from azimuth.cluster.sim.faults.routers import PLOT
from azimuth.cluster.sim.invariants.stale_nodes import ELECTIONS_PER_LIMIT
from azimuth.cluster.sim.kernel.config import CheckName, PlannedFault, SimConfig, WorkloadConfig

SETTLED_US: Final = 100_000  # after which every node knows its primary
RECOVERY_US: Final = 300_000  # from the end of a sequence until the cluster is healthy again
STEP_US: Final = 150_000  # between repeated faults
STEPS: Final = 6
TURN_US_MIN: Final = 300  # so that an event can come between a turn of Python and one of the data thread
STALE_US_MAX: Final = 2_000_000  # a longer limit would cost too much CPU time
LATE_CLIENTS: Final = 8
WAIT_US: Final = 1_000_000  # the default of `unavailable_wait_us`; a longer one would cost too much CPU time


def add_long_starvation(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a router that is starved or paused for longer than its timeouts, if it has the
    faults of a router's run."""
    if config.plot != PLOT:
        return config
    kind = rng.choice(("starve_router", "starve_router", "starve_router", "pause_router"))
    duration_us = config.primary_wait_us + rng.randint(400_000, 700_000)
    first = PlannedFault(rng.randint(400_000, 600_000), kind, 0.0, duration_us, rng.random())
    return _begin_with(config, [first])


def add_forgotten_vote(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with the loss of the disk of a node that has voted for the loser of an election, if
    its shards have five voters and can replace a disk."""
    if not _allows_prologue(config) or config.replicas < 4 or not config.snapshot_bytes:
        return config
    duration_us = 2 * config.raft.election_timeout_max_ms * 1000
    return _begin_with(config, [PlannedFault(SETTLED_US, "forget_lost_vote", rng.random(), duration_us)])


def add_unmounted_volumes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a shard whose nodes all start without their volumes, which return later, if the
    nodes form their shards themselves."""
    if not (_allows_prologue(config) and config.first_start):
        return config
    at_us, duration_us = (
        rng.randint(SETTLED_US, 4 * SETTLED_US),
        4 * config.raft.election_timeout_max_ms * 1000,
    )
    return _begin_with(config, [PlannedFault(at_us, "unmount_volumes", rng.random(), duration_us)])


def add_disk_damage(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a follower that loses acknowledged writes to damage or to an old copy of its disk,
    or with the loss of all disks of a zone, if its nodes can recover from that."""
    if not _allows_prologue(config) or not config.snapshot_bytes:
        return config
    kind = rng.choice(("damage_last_batch", "restore_old_disk", "wipe_zone"))
    duration_us = 3 * config.raft.election_timeout_max_ms * 1000 + (WAIT_US if "old" in kind else 0)
    return _begin_with(config, [PlannedFault(SETTLED_US, kind, rng.random(), duration_us, rng.random())])


def add_paused_handshake(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a follower that is paused in a handshake, long after it last lacked a primary, if
    the clients connect to followers."""
    has_followers = config.plain and not config.router and config.unavailable_wait_us == WAIT_US
    if not _allows_prologue(config) or not has_followers:
        return config
    at_us = WAIT_US + rng.randint(SETTLED_US, 2 * SETTLED_US)
    pause = PlannedFault(at_us, "pause_in_handshake", 0.0, WAIT_US)
    return _begin_with(config, [pause, PlannedFault(at_us, "reset_links", 0.0, 0)])


def add_reset_handshakes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with connections of forwarders that break again at the end of their handshakes, if the
    data thread sends their commands. Few such runs are chosen."""
    has_forwarder = (config.plain or config.router) and config.native
    if not (_allows_prologue(config) and has_forwarder and rng.random() < 0.1):
        return config
    faults = [
        PlannedFault(step * STEP_US, kind, rng.random(), STEP_US)
        for step in range(STEPS)
        for kind in ("reset_after_handshake", "reset_links")
    ]
    return _begin_with(replace(config, turn_us=max(config.turn_us, TURN_US_MIN)), faults)


def add_late_closes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with an outage of all nodes, and with clients that give up just when their commands can
    be sent, if it has the faults of a router's run. Most socket calls are cut short."""
    if config.plot != PLOT:
        return config
    late: CheckName = "abandoned_late"
    checks = (*config.forwarder_checks, *[late] * LATE_CLIENTS)
    config = replace(config, forwarder_checks=checks, split_percent=90.0, turn_us=rng.choice((300, 2_000)))
    return _begin_with(config, [PlannedFault(SETTLED_US, "power_cut_all", 0.0, 2 * SETTLED_US)])


def add_ordered_moves(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a slot that moves repeatedly, and with further clients that check the total order
    of their pipelines, if it has a router with several shards."""
    if config.plot != PLOT or config.plain or config.pipeline_order != "total":
        return config
    slots = rng.random()
    moves = [
        PlannedFault(step * STEP_US, "move_slots", step % 2 / 2, STEP_US, slots) for step in range(STEPS)
    ]
    return _begin_with(replace(config, forwarder_checks=(*config.forwarder_checks, "order", "order")), moves)


def add_stale_nodes(rng: random.Random, config: SimConfig) -> SimConfig:
    """Return `config` with a zone or a shard that is cut off for longer than its nodes may serve, while the
    users change and clients read at all nodes. The limit is lowered, and only cluster mode has such reads."""
    limit_us = ELECTIONS_PER_LIMIT * 1000 * config.raft.election_timeout_max_ms
    if not _allows_prologue(config) or config.plain or config.router or limit_us > STALE_US_MAX:
        return config
    cuts_shard = config.users and config.shards > 1 and rng.random() < 0.7
    kind = "isolate_shard" if cuts_shard else "isolate"
    faults = [
        PlannedFault(2 * SETTLED_US, kind, rng.random() / 2, limit_us * 3 // 2 + RECOVERY_US, BOTH_WAYS)
    ]
    if config.users:
        faults.append(PlannedFault(2 * SETTLED_US, "change_passwords", 0.0, limit_us))
    work = WorkloadConfig("counter", 1, 10.0, keys=1)
    has_counter = any(one.kind == "counter" for one in config.workloads)
    workloads = config.workloads if has_counter else (*config.workloads, work)
    return _begin_with(
        replace(config, stale_after_us=limit_us, replica_readers=4, workloads=workloads), faults
    )


def _allows_prologue(config: SimConfig) -> bool:
    """Return whether the run may have further faults, and does not begin with a migration."""
    return not (config.plot in EXACT_PROFILES or config.sources)


def _begin_with(config: SimConfig, faults: Sequence[PlannedFault]) -> SimConfig:
    """Return `config` with `faults` at its start, and with its own faults after their end."""
    delay_us = max(fault.at_us + fault.duration_us for fault in faults) + RECOVERY_US
    later = [replace(fault, at_us=fault.at_us + delay_us) for fault in config.faults]
    return replace(config, duration_us=config.duration_us + delay_us, faults=(*faults, *later))
