"""A fake of `cli/sim/worker.py` that answers at once, and misbehaves for certain seeds.

Seeds 13, 113 and so on report a violation, 666 kills the process, and the trace of 5 depends on
PYTHONHASHSEED. Seeds 999 and 1999 never answer, but create a file in the working directory to show that they
have started.
"""

import os
import signal
import sys
from pathlib import Path

from azimuth.cli.sim import worker
from azimuth.cluster.scenario.workloads.history import LOST_WRITE, Violation
from azimuth.cluster.sim.sweep import Summary


def answer(seed: int, subject: str, scenario: object) -> Summary:
    if seed == 666:
        os.kill(os.getpid(), signal.SIGKILL)
    if seed % 1000 == 999:
        Path(f"begun-{seed}").touch()
        signal.pause()
    print("noise that is no answer")
    breaks = seed % 100 == 13
    lost = (Violation(LOST_WRITE, "k", "v1 is gone", (1, 2)),) if breaks else ()
    trace = os.environ.get("PYTHONHASHSEED", "") if seed == 5 else "00000000"
    marks = {"pop_in_doubt": seed} if seed else {}
    return Summary(seed, subject, lost, trace, 7, 2_000_000, 100, len(lost), 100, marks)


if __name__ == "__main__":
    assert Path(sys.argv[0]).name == Path(__file__).name
    worker.main(answer)
