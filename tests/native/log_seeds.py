"""`python -m tests.native.log_seeds SEED …`: these simulated runs, all on the native path. One JSON object:
what went wrong, and how often leaders and followers lent the log and got it back."""

import json
import sys
from collections import Counter
from dataclasses import replace

from azimuth.cluster.node.native_handoff import Lending
from azimuth.cluster.sim.faults.swarm import draw_config
from azimuth.cluster.sim.sweep import run_config

times: Counter[str] = Counter()
lend, recall = Lending.on_calm, Lending.recall


def on_calm(self: Lending) -> bool:
    began = lend(self)
    if began:
        times["by leaders" if self.leads else "by followers"] += 1
    return began


def on_recovery_request(self: Lending) -> None:
    times["taken back"] += 1
    recall(self)


Lending.on_calm, Lending.recall = on_calm, on_recovery_request
runs = {seed: run_config(replace(draw_config(int(seed)), native=True)) for seed in sys.argv[1:]}
broken = {seed: str(run.violations[0]) for seed, run in runs.items() if run.violations}
print(json.dumps({"broken": broken, **times}))
