"""The worker process of `cli/sim/pool.py`. It reads pickled `Task`s and writes pickled summaries.

It ends when its standard input closes, so it outlives its parent by at most one run.
"""

import gc
import os
import pickle
import sys
from collections.abc import Callable

from azimuth.cluster.scenario.schema import Scenario
from azimuth.cluster.sim.sweep import Summary, run_summarized

Task = tuple[int, str, Scenario | None]  # seed, subject, scenario


def main(answer: Callable[[int, str, Scenario | None], Summary] = run_summarized) -> None:
    answers = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep stray prints out of the result pipe
    # A run creates millions of short-lived objects that all die with it. Collecting cycles during the run
    # would take a seventh of its time.
    gc.disable()
    gc.freeze()
    while True:
        try:
            task = pickle.load(sys.stdin.buffer)
        except EOFError:
            return
        answers.write(pickle.dumps(answer(*task)))
        answers.flush()
        gc.collect()


if __name__ == "__main__":
    try:
        main()
    except BrokenPipeError:
        pass  # the parent is gone
