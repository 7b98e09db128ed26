"""Short simulated runs for the tests of results."""

import json

from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.sim.sweep import run_seed


def step(at_ms, action, target=None, **more):
    trigger = {"when": at_ms} if isinstance(at_ms, str) else {"at_ms": at_ms}
    return {**trigger, "action": action, **({"target": target} if target else {}), **more}


def _table(head, values):
    return head + "\n" + "".join(f"{key} = {json.dumps(value)}\n" for key, value in values.items())


def scenario(
    *steps, ms=1500, kinds=("list",), rate=40, cluster=None, subjects=("azimuth", "async"), **expect
):
    """Return a scenario on one shard, with `expect` as its `[expect]` table."""
    text = f'title = "t"\nstory = "s"\nduration_ms = {ms}\nsubjects = {json.dumps(subjects)}\n'
    text += _table("[cluster]", {"shards": 1, **(cluster or {})})
    for kind in kinds:
        text += _table("[[workloads]]", {"kind": kind, "clients": 3, "ops_per_second": rate, "keys": 2})
    expect = expect if steps else {"check_faults": False, **expect}
    text += "".join(_table("[[steps]]", each) for each in steps)
    return parse_scenario(text + _table("[expect]", expect), "test.toml")


def simulate(*steps, seed=1, subject="azimuth", **options):
    return run_seed(seed, subject=subject, scenario=scenario(*steps, **options))


def unmet(outcome):
    """Return the verdict of each unmet check by its name."""
    return {check.name: check.verdict.value for check in outcome.result.unmet}
