"""Finds the seeds whose runs execute a line, so that no time goes to runs that a mutation cannot change.

    python -m tests.mutations.seeds SEEDS FILE:LINE...

The last line of the output maps each place to its seeds, as JSON. The exit code is 1 if a seed fails.
"""

import json
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from types import CodeType

from azimuth.cluster.sim.sweep import parse_seeds
from tests.mutants._sweep import failure_of, takes_path

TOOL = 4  # an id of sys.monitoring that is not reserved


@contextmanager
def executed_lines() -> Iterator[set[str]]:
    """Collect the places in the package, such as `cluster/types.py:7`, that a `with` block executes."""
    monitoring, places = sys.monitoring, set[str]()

    def on_line(code: CodeType, line: int) -> object:
        places.add(f"{code.co_filename.rpartition('/azimuth/')[2]}:{line}")
        return monitoring.DISABLE

    monitoring.use_tool_id(TOOL, "mutations")
    monitoring.register_callback(TOOL, monitoring.events.LINE, on_line)
    monitoring.set_events(TOOL, monitoring.events.LINE)
    monitoring.restart_events()
    try:
        yield places
    finally:
        monitoring.free_tool_id(TOOL)


def main(seeds: Sequence[int], places: Sequence[str]) -> int:
    found: dict[str, list[int]] = {place: [] for place in places}
    for seed in seeds:
        with executed_lines() as executed:
            if failure := failure_of(seed, "all"):
                print(f"seed {seed} fails: {failure}")
                return 1
        for place, chosen in found.items():
            # Lines of C are not traced, so they get all runs that use C.
            if takes_path(seed, "native") if ".c:" in place else place in executed:
                chosen.append(seed)
    print(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main(parse_seeds(sys.argv[1]), sys.argv[2:]))
