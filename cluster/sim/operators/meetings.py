"""Finds the pairs of commands, and of phases and faults, that no run of a sweep has combined."""

from collections.abc import Collection
from itertools import combinations_with_replacement, product
from typing import Final

from azimuth.cluster.sim.faults.phase_faults import PHASE_FAULTS
from azimuth.cluster.sim.kernel.phases import NODE_PHASES
from azimuth.cluster.sim.operators.choices import COMMANDS
from azimuth.cluster.sim.operators.transport import CHANGES

PHASES: Final = (*NODE_PHASES, *CHANGES)


def meeting_mark(one: str, other: str) -> str:
    """Return the mark for two commands that have overlapped, or of which one began as the other ended."""
    return "met:" + " + ".join(sorted((one, other)))


def never_met(marks: Collection[str]) -> dict[str, list[tuple[str, str]]]:
    """Return the pairs of commands, and of a phase and a fault, that are missing in a sweep's `marks`."""
    commands, faults = combinations_with_replacement(COMMANDS, 2), product(PHASES, PHASE_FAULTS)
    return {
        "operations": [pair for pair in commands if meeting_mark(*pair) not in marks],
        "phases_and_faults": [
            (phase, fault) for phase, fault in faults if f"phase:{phase}:{fault}" not in marks
        ],
    }
