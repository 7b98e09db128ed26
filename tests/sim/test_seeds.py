"""Seeds and scenario files that must pass.

The long tests have a few short seeds that have every kind of fault and workload, an eighth of the other
seeds, and all files. `make soak` runs the rest.
"""

from dataclasses import replace
from pathlib import Path

import pytest

from azimuth.cli.testing.scenario import load
from azimuth.cluster.scenario.snapshots import needs_frequent_snapshots
from azimuth.cluster.sim import replay
from azimuth.cluster.sim.faults import swarm
from azimuth.cluster.sim.scenario_run import run_scenario
from azimuth.cluster.sim.simulation import Simulation
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

ROOT = Path(__file__).resolve().parent.parent.parent
SCENARIOS = sorted((ROOT / "scenarios").glob("*.toml"))


def covering_seeds_first() -> list[object]:
    """Return 300 seeds. The quick ones have every kind of fault and workload, with little work in all."""
    runs = {seed: swarm.draw_config(seed) for seed in range(300)}
    kinds = {seed: {part.kind for part in (*run.faults, *run.workloads)} for seed, run in runs.items()}
    missing = set().union(*kinds.values())

    def work_per_missing_kind(seed: int) -> float:
        run = runs[seed]
        work = sum(kind.ops_per_second for kind in run.workloads) * run.duration_us * (run.replicas + 1)
        return work / len(kinds[seed] & missing)

    quick: list[int] = []
    while missing:
        quick.append(min((seed for seed in runs if kinds[seed] & missing), key=work_per_missing_kind))
        missing -= kinds[quick[-1]]
    return seeds(len(quick), [*quick, *(seed for seed in runs if seed not in quick)])


@pytest.mark.apart
@pytest.mark.parametrize("seed", covering_seeds_first())
def test_random_run_has_no_violations(seed: int) -> None:
    config = swarm.draw_config(seed)
    outcome = Simulation(config).run()
    assert outcome.violations == [], f"azimuth sim run --seed {seed}"
    if config.sources:  # the migration must end and is checked, but clients may wait for it throughout
        return
    if not outcome.acked:  # faults can keep the only engine of a shard down for a whole short run
        outcome = Simulation(replace(config, duration_us=3 * config.duration_us)).run()
        assert outcome.violations == [], f"seed {seed}, with three times its duration"
    assert outcome.acked > 0, "a run without acknowledged operations proves nothing"


@pytest.mark.nightly
def test_plain_cluster_survives_client_connections_after_a_replacement() -> None:
    """The new node takes the position of the node that it replaces, which must not decide client ids."""
    assert Simulation(swarm.draw_base_config(7320482)).run().violations == []


@pytest.mark.apart
@pytest.mark.parametrize("seed", [0, pytest.param(1, marks=pytest.mark.extended)])
@pytest.mark.parametrize("path", SCENARIOS, ids=lambda path: path.stem)
def test_every_scenario_holds(path: Path, seed: int) -> None:
    scenario = load(path)
    outcome = run_scenario(scenario, seed)
    assert outcome.violations == [], f"azimuth sim run --scenario {path.name} --seed {seed}"
    if needs_frequent_snapshots(scenario):
        assert "log_compacted" in outcome.marks
    if any(step.action == "lose_disk" for step in scenario.steps):
        assert "snapshot_received" in outcome.marks


@pytest.mark.nightly
def test_large_value_behind_a_failed_login_is_a_definite_error() -> None:
    """The seed sends AUTH and a value of 17 kB to a node whose engine is starting."""
    assert Simulation(swarm.draw_base_config(12480985)).run().violations == []


@pytest.mark.nightly
def test_small_jumps_of_a_followers_clock_count_toward_its_wait_for_a_primary() -> None:
    assert Simulation(swarm.draw_base_config(12494143)).run().violations == []


@pytest.mark.apart
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(29000861, id="frames that grant a read lease"),
        pytest.param(29000737, id="a leader keeps its quorum over a lossy link"),
        pytest.param(31000747, id="a former primary gets a write and the end of its link together"),
        pytest.param(32000098, id="a pipeline times out while its follower's engine starts"),
        pytest.param(32000934, id="a client's end waits in C while its write is settled"),
        pytest.param(37000443, id="slots return to a shard that has just deleted them"),
        pytest.param(32000442, id="a router misses the replacement of two nodes", marks=pytest.mark.extended),
        pytest.param(32000639, id="a removed node refuses an unused connection", marks=pytest.mark.extended),
        pytest.param(32000441, id="probes send pipelines to slow disks", marks=pytest.mark.extended),
        pytest.param(33000010, id="passwords change between distant members", marks=pytest.mark.extended),
        pytest.param(34000241, id="a read waits for a client and a replica", marks=pytest.mark.extended),
        pytest.param(34000450, id="a pop arrives late in an outage", marks=pytest.mark.extended),
        pytest.param(34000595, id="a write runs while a snapshot starts", marks=pytest.mark.extended),
        pytest.param(37000304, id="an EXEC waits and fails for its WATCH", marks=pytest.mark.extended),
        pytest.param(37000433, id="a successor commits a changed password", marks=pytest.mark.extended),
        pytest.param(37001805, id="data arrive just as a router resumes", marks=pytest.mark.extended),
        pytest.param(38000229, id="MULTI comes long after a failed WATCH", marks=pytest.mark.extended),
        pytest.param(39100025, id="a removed leader has a recovering successor", marks=pytest.mark.extended),
        pytest.param(29000656, id="a long pipeline outlasts the faults", marks=pytest.mark.extended),
    ],
)
def test_rare_run_has_no_violations(seed: int) -> None:
    assert Simulation(replace(swarm.draw_client_config(seed), uneven_timeouts=False)).run().violations == []


@pytest.mark.extended
@pytest.mark.parametrize(
    "seed",
    [
        pytest.param(3784845344023, id="a disk is healed before it misreads"),
        pytest.param(2081872157331, id="a leader loses its engine while a member joins"),
        pytest.param(3276794948327, id="the only follower has a corrupt log"),
    ],
)
def test_rare_run_of_a_sweep_has_no_violations(seed: int) -> None:
    assert Simulation(swarm.draw_config(seed)).run().violations == []


@pytest.mark.nightly
@pytest.mark.parametrize(
    "path", sorted(Path(__file__).parent.glob("rare_runs/*.json")), ids=lambda it: it.stem
)
def test_rare_run_that_no_seed_draws_has_no_violations(path: Path) -> None:
    config, _ = replay.load(path.read_text(encoding="utf-8"), path.name)
    assert Simulation(config).run().violations == []
