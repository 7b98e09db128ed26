"""Damages the first copy of one key in some slot moves, as a bug in an engine or in the copy would.

The move must then fail or copy the key again, which invariant 28 checks. The key is a resting one, because a
client's write would cause a new copy anyway.
"""

import random
from collections.abc import Callable, Sequence
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.invariants.interception import intercept
from azimuth.cluster.sim.invariants.resting_keys import PREFIX
from azimuth.cluster.sim.kernel.phases import ReachedPhase
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.slot_moves.messages import Command
from azimuth.cluster.slot_moves.source import Phase

# What the target gets instead of a RESTORE
DAMAGES: Final[dict[str, Callable[[Command], list[Command]]]] = {
    "missing": lambda restore: [],
    "changed": lambda restore: [(b"SET", restore[1], b"damaged")],
    "extra": lambda restore: [restore, (b"SET", restore[1] + b":extra", b"damaged")],
}


def damage_copies(sim: SimCluster) -> None:
    """Damage `damaged_copy_percent` of the moves that begin from now on, until the faults end."""
    rng = random.Random(f"copy damage {sim.config.seed}")

    def on_reached(phase: ReachedPhase) -> None:
        if phase.name == "offer" and phase.node and rng.randrange(100) < sim.config.damaged_copy_percent:
            node = sim.machines[phase.node].node
            assert isinstance(node, AzimuthNode), "it has just sent the offer"
            damage_copy(sim, node, rng.choice(list(DAMAGES)))

    sim.phases.on_reached.add(on_reached)


def damage_copy(sim: SimCluster, source: AzimuthNode, damage: str) -> None:
    """Apply `damage` to the first resting key that the running move of `source` copies."""
    export, is_done = source.inner.moves.export, False
    assert export is not None

    def on_write(write: Callable[..., object], commands: Sequence[Command], memory_bytes: int) -> object:
        nonlocal is_done
        found = [at for at, it in enumerate(commands) if it[0] == b"RESTORE" and it[1].startswith(PREFIX)]
        if found and export.phase is Phase.COPY and not (is_done or sim.faults_are_permanent):
            at, is_done = found[0], True
            sim.trace.fault(f"the copy of {commands[at][1].decode()} is damaged: {damage}")
            sim.trace.marks[f"damaged_copy:{damage}"] += 1
            commands = [*commands[:at], *DAMAGES[damage](commands[at]), *commands[at + 1 :]]
        return write(commands, memory_bytes)

    intercept(export._target, "write", on_write)
