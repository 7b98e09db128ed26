"""The variations of a run with random operators. They aim at the combinations that meetings.py lists.

A base run (draw.py) has the commands of few groups, and most of its faults wait for a phase that does not
come. As in faults/variations.py, each variation has its own random numbers, so the base run of a seed stays
the same. A base run without faults is meant for collisions in the last steps of related commands, so it gets
neither further faults nor further commands.
"""

import random
from dataclasses import replace
from typing import Final

from azimuth.cluster.sim.faults.phase_faults import PHASE_FAULTS
from azimuth.cluster.sim.faults.variations import Variation
from azimuth.cluster.sim.kernel.config import PlannedCommand, PlannedFault, SimConfig
from azimuth.cluster.sim.operators.choices import COMMANDS
from azimuth.cluster.sim.operators.meetings import PHASES

PHASE_SHARE: Final = 0.6  # of the phases, for each of which a further fault waits
FOREIGN_SHARE: Final = 0.35  # of the commands, each of which is followed by one of another group
_SHARD_CHANGES: Final = ("shard add", "shard remove")


def add_faults_at_all_phases(rng: random.Random, config: SimConfig) -> SimConfig:
    """Add a fault for each of many phases. A fault costs nothing if its phase does not come, and it is short,
    so that the commands reach further phases."""
    timeout_us = config.raft.election_timeout_max_ms * 1000
    added = [
        PlannedFault(
            at_us=int(rng.random() ** 3 * 0.5 * config.duration_us),
            kind=rng.choice(PHASE_FAULTS),
            pick=rng.random(),
            duration_us=int(rng.choice((0.1, 0.3, 1.2)) * timeout_us),
            amount=rng.random(),
            phase=phase,
        )
        for phase in PHASES
        if rng.random() < PHASE_SHARE
    ]
    return replace(config, faults=(*config.faults, *added)) if config.faults else config


def add_foreign_commands(rng: random.Random, config: SimConfig) -> SimConfig:
    """Put commands of other groups between the planned ones. None of them needs further shards, whose nodes
    would cost much CPU time."""
    excluded = {*_SHARD_CHANGES, *(command.kind for command in config.commands)}
    kinds = [
        kind
        for kind in COMMANDS
        if kind not in excluded
        and (config.users or not kind.startswith("user"))
        and (config.shards > 1 or not kind.startswith("slots"))
    ]
    commands: list[PlannedCommand] = []
    for command in config.commands:
        commands.append(command)
        if kinds and rng.random() < FOREIGN_SHARE:
            commands.append(replace(command, kind=rng.choice(kinds), pick=rng.getrandbits(32), delay_us=0))
    return replace(config, commands=tuple(commands)) if config.faults else config


def add_archive(rng: random.Random, config: SimConfig) -> SimConfig:
    return replace(config, archive=True)


OPERATOR_VARIATIONS: Final = (
    Variation("faults at all phases", 0.9, add_faults_at_all_phases),
    Variation("foreign commands", 0.7, add_foreign_commands),
    Variation("archive beside operators", 0.2, add_archive),
)
