"""Runs the seeds of `azimuth sim sweep` in a mutated copy until one fails. Exit code 1 if all pass.

The arguments are the seeds, the path that the mutant changes, and optionally a seed to try first.
"""

import faulthandler
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from itertools import chain, count, islice

from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.sim.sweep import parse_seeds
from tests.support.cpu_limit import cpu_limit

SEED_LIMIT_S = 120


def takes_path(seed: int, path: str) -> bool:
    config = swarm.draw_config(seed)
    has_path = {"native": config.uses_native_path, "router": config.router, "zone": config.reads_at_replicas}
    return bool(has_path.get(path, True))


def choose_seeds(seeds: Sequence[int], path: str) -> Iterator[int]:
    """Yield as many seeds as `seeds` has. Later seeds replace those whose run does not take `path`."""
    candidates = chain(seeds, count(max(seeds) + 1))
    return islice((seed for seed in candidates if takes_path(seed, path)), len(seeds))


def failure_of(seed: int, path: str) -> str:
    """Returns the first violation or the exception of a run, or "" if the run passes. `path` is the one that
    the mutant changes, or "all"."""
    config = swarm.draw_config(seed)
    if path == "python":  # more seeds take the Python path than in `azimuth sim sweep`
        config = replace(config, native=seed % 4 == 3)
    try:
        with cpu_limit(SEED_LIMIT_S):
            outcome = Simulation(config).run()
    except Exception as error:
        return type(error).__name__
    return next((str(violation.kind) for violation in outcome.violations), "")


def main(seeds: Sequence[int], path: str, first: Sequence[int]) -> int:
    for seed in chain(first, choose_seeds(seeds, path)):
        faulthandler.dump_traceback_later(2 * SEED_LIMIT_S, exit=True)  # no signal ends a loop in C
        if failure := failure_of(seed, path):
            print(f"seed {seed} fails: {failure}")
            return 0
    print(f"all {len(seeds)} seeds pass")
    return 1


if __name__ == "__main__":
    sys.exit(main(parse_seeds(sys.argv[1]), sys.argv[2], [int(seed) for seed in sys.argv[3:]]))
