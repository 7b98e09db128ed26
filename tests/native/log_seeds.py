"""Run simulator seeds on the native path: `python -m tests.native.log_seeds SEED …`.

Prints one JSON object with the violations, and how often leaders and followers handed off and reclaimed the
log.
"""

import json
import sys
from collections import Counter
from dataclasses import replace

from azimuth.cluster.node.native_handoff import LogHandoff
from azimuth.cluster.sim.faults.swarm import draw_base_config
from azimuth.cluster.sim.sweep import run_config

times: Counter[str] = Counter()
hand_off, reclaim = LogHandoff.on_quiescent, LogHandoff.reclaim


def on_quiescent(self: LogHandoff) -> bool:
    began = hand_off(self)
    if began:
        times["by leaders" if self.leads else "by followers"] += 1
    return began


def counting_reclaim(self: LogHandoff) -> None:
    times["taken back"] += 1
    reclaim(self)


LogHandoff.on_quiescent, LogHandoff.reclaim = on_quiescent, counting_reclaim
runs = {
    seed: run_config(replace(draw_base_config(int(seed), draws_routers=False), native=True))
    for seed in sys.argv[1:]
}
broken = {seed: str(run.violations[0]) for seed, run in runs.items() if run.violations}
print(json.dumps({"broken": broken, **times}))
