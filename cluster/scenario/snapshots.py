"""Decides which scenarios run with frequent snapshots, in the simulator and on real nodes.

With the default settings a run of some seconds never takes a snapshot, so its nodes would recover from a
complete log. Nodes that have run for a while recover from a snapshot and a compacted log instead.
"""

from typing import Final

from azimuth.cluster.scenario.schema import Action, Scenario

DESTROYS_DATA: Final[frozenset[Action]] = frozenset({"power_cut", "lose_disk", "corrupt", "engine_kill"})


def needs_frequent_snapshots(scenario: Scenario) -> bool:
    """Return whether a step of `scenario` destroys data: unsynced writes, a disk, a log, or an engine."""
    return any(step.action in DESTROYS_DATA or step.options.lose_unsynced for step in scenario.steps)
