"""Draws the runs with random operators. They have few clients, so that their CPU time goes to operations."""

import random
from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Final, get_args

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.sim.faults.background_work import draw_background_work
from azimuth.cluster.sim.kernel.config import (
    OPERATORS_MAX,
    Interruption,
    LoweredLimit,
    PlannedCommand,
    PlannedFault,
    SimConfig,
    WorkloadConfig,
)
from azimuth.cluster.sim.kernel.phases import ELECTION_WON, MEMBERSHIP_PHASES, MOVE_PHASES
from azimuth.cluster.sim.limits import OPERATOR_LIMITS
from azimuth.cluster.sim.operators.choices import GROUPS

SHARE: Final = 0.4  # of all seeds
DURATION_US: Final = 5_000_000  # at most; the faults end with the last command
ADDITION_US: Final = 2_000_000  # further time for runs that wait for new shards to form
_GROUP_WEIGHTS: Final = {"slots": 2, "shards": 5, "members": 4, "restarts": 2, "shared state": 3}
_PHASES: Final = {
    "slots": (*MOVE_PHASES, "decision_proposed", "MoveSlots"),
    "shards": ("ChangeShards", "Introduce", "offer", "decision_proposed", "decision_committed"),
    "members": (*MEMBERSHIP_PHASES, "ChangeMembers"),
    "restarts": ("Transfer", ELECTION_WON),
    "shared state": ("Access", ELECTION_WON),
}
_FAULTS: Final = ("kill", "power_cut", "power_cut_all", "pause", "isolate", "engine_kill", "transfer", "wipe")


def has_operators(seed: int) -> bool:
    return random.Random(f"has operators {seed}").random() < SHARE


def draw_operators(config: SimConfig) -> SimConfig:
    """Return the default `config` of a seed with a random cluster, operators and faults."""
    rng = random.Random(f"operators {config.seed}")
    groups = rng.choices(
        list(_GROUP_WEIGHTS), list(_GROUP_WEIGHTS.values()), k=rng.choice((1, 1, 1, 2, 2, 3))
    )
    needs_two = "slots" in groups or "shared state" in groups
    shards = (2 if needs_two else 1) + (
        rng.random() < (0.6 if groups[0] in ("shards", "shared state") else 0.2)
    )
    is_small = shards == 1 and "shards" not in groups  # the CPU time of a run grows with its nodes
    kinds = rng.sample(("register", "list", "counter", "chain", "set", "transaction"), 2)
    # Without other faults and interruptions, many more commands get to their last steps.
    has_only_collisions = rng.random() < (0.6 if {"shards", "restarts"} & {*groups} else 0.25)
    config = replace(
        config,
        plot=f"operators ({', '.join(dict.fromkeys(groups))})",
        shards=shards,
        replicas=rng.choice((1, 2, 3, 3, 4) if "members" in groups and is_small else (1, 1, 2)),
        read_mode="quorum" if rng.random() < 0.125 else "lease",
        raft=RaftConfig(tick_ms=20, election_timeout_max_ms=rng.choice((300, 500))),
        workloads=tuple(WorkloadConfig(kind, 1, 10.0, 2) for kind in kinds),
        duration_us=DURATION_US + (ADDITION_US if "shards" in groups else 0),
        commands=tuple(
            _draw_commands(rng, [kind for group in groups for kind in GROUPS[group]], has_only_collisions)
        ),
        faults=tuple(_draw_faults(rng, loses_members="members" in groups)),
        users="shared state" in groups,
        starts_empty=True,
        loses_a_shard=rng.random() < (0.8 if "shared state" in groups else 0.15),
        node_files=rng.choice(("current", "outdated", "edited")),
        short_lease_percent=rng.choice((0, 30, 30)),
        limits=tuple(
            LoweredLimit(name, rng.choice(it)) for name, it in OPERATOR_LIMITS.items() if rng.random() < 0.9
        ),
        snapshot_bytes=rng.choice((4_000, 20_000)),
        segment_bytes=16 << 10,
        delay_max_us=rng.choice((300, 1_000, 4_000)),
        sync_max_us=rng.choice((400, 400, 2_000, 10_000)),
        client_delay_us=rng.choice((200, 3_000)),
        primaries_return_after_us=rng.choice((0, 0, 1_000_000)),
        victim=rng.randrange(len(config.azs)),
        outdated_node_percent=rng.choice((0, 30, 70)),
        reverts_a_shard=rng.random() < 0.3,
    )
    config = draw_background_work(config, [phase for group in groups for phase in _PHASES[group]])
    return replace(config, faults=()) if has_only_collisions else config


def _draw_commands(
    rng: random.Random, kinds: Sequence[str], has_only_collisions: bool
) -> Iterator[PlannedCommand]:
    interruptions: list[Interruption] = ["none", "none", "pause", *rng.sample(get_args(Interruption), 3)]
    operators = 1 if has_only_collisions else rng.choice((1, 2, OPERATORS_MAX))  # the others are only rivals
    if has_only_collisions:
        interruptions = ["overtaken"] * 4
    for _ in range(OPERATORS_MAX - operators):
        interruptions += [
            "overtaken",
            "overtaken",
            "overtaken",
            "raced",
            "raced",
            "raced",
            "raced",
            "abandoned",
            "abandoned",
        ]
    begins_with_addition = "shard add" in kinds and rng.random() < 0.5
    if begins_with_addition:  # many other commands need a shard without slots
        yield PlannedCommand(0, "shard add", 0)
    for operator in range(operators):
        for number in range(rng.randint(10, 20) // operators):
            is_reaction = bool(number) and rng.random() < 0.3
            kind = rng.choice(("repeat", "undo", "undo") if is_reaction else kinds)
            delay_us = int(rng.choice((0, 0, 30_000, 100_000 * operators)) * rng.random())
            if operator and not number and begins_with_addition:
                delay_us += 700_000  # until that shard is nearly added
            yield PlannedCommand(operator, kind, rng.getrandbits(32), delay_us, rng.choice(interruptions))


def _draw_faults(rng: random.Random, *, loses_members: bool) -> Iterator[PlannedFault]:
    kinds = rng.choices(_FAULTS, k=rng.randint(0, 3))
    for kind in (*kinds, *["lose_member"] * rng.choice((0, 1, 2) if loses_members else (0, 0, 0, 1))):
        at_us, duration_us = int(rng.random() ** 3 * DURATION_US), rng.choice((200_000, 700_000, 2_000_000))
        yield PlannedFault(at_us, kind, rng.random(), duration_us, rng.random())
