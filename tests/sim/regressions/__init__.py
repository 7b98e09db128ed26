"""The regression scenarios, each a fixed script (see table.py).

| module | scenarios | runs on |
|---|---|---|
| disk | 2 to 10, with parts in compaction and snapshots | the WAL on an in-memory disk; whole nodes |
| snapshots | 19 | whole nodes |
| raft | 1, 11 to 15, 31, 32 | the Raft core, with the commands of the golden scripts |
| reads | 20 to 22 | whole nodes |
| engine | 23, 24, 28 to 30 | whole nodes |
| operations | 25, 26, 33, 34 | whole nodes |
| members | 16 to 18, 27, 39, 41 | whole nodes |
| slots | 35 to 37 | whole nodes of two shards |
| sealing | 38 | the encrypted WAL on an in-memory disk |
| returning | 40 | whole nodes |
| loads | 42 | whole nodes |
| pipelines | 43 | whole nodes |
| forks | 44, 45 | whole nodes |
| gray | 46 | whole nodes |
| startup | 47 | whole nodes |

Each has at least one *mutant* in `tests/mutants`: a broken line of the product that must make it fail.
"""

from tests.sim.regressions import (
    disk,
    engine,
    forks,
    gray,
    loads,
    members,
    operations,
    pipelines,
    raft,
    reads,
    returning,
    sealing,
    slots,
    snapshots,
    startup,
)
from tests.sim.regressions.table import Regression

__all__ = ["REGRESSIONS", "Regression", "lines_for_people"]

REGRESSIONS: dict[int, Regression] = {
    regression.number: regression
    for regression in sorted(
        (
            *disk.REGRESSIONS,
            *snapshots.REGRESSIONS,
            *raft.REGRESSIONS,
            *reads.REGRESSIONS,
            *engine.REGRESSIONS,
            *operations.REGRESSIONS,
            *members.REGRESSIONS,
            *slots.REGRESSIONS,
            *sealing.REGRESSIONS,
            *returning.REGRESSIONS,
            *loads.REGRESSIONS,
            *pipelines.REGRESSIONS,
            *forks.REGRESSIONS,
            *gray.REGRESSIONS,
            *startup.REGRESSIONS,
        ),
        key=lambda regression: regression.number,
    )
}


def lines_for_people() -> list[str]:
    """Return a line for each regression that is partly covered by a test on real processes."""
    return [
        f"regression {regression.number} {regression.name}: a part is tested on real processes by "
        f"{regression.on_processes}"
        for regression in REGRESSIONS.values()
        if regression.on_processes
    ]
