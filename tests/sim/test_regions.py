"""Clusters over distant regions in the simulator. All times here are virtual."""

from dataclasses import replace
from statistics import mean, median

import pytest

from azimuth.cli.testing.scenario import find, load
from azimuth.cluster import native
from azimuth.cluster.az.regions import Region, Regions
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.scenario.parser import parse_scenario
from azimuth.cluster.scenario.result.evaluate import EXPECTATION
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim import replay
from azimuth.cluster.sim.faults.swarm import draw_base_config
from azimuth.cluster.sim.kernel.config import WorkloadConfig
from azimuth.cluster.sim.scenario_run import ScenarioSimulation, config_of
from azimuth.cluster.sim.sweep import run_config, run_seed
from tests.support.seeds import seeds

pytestmark = pytest.mark.nightly

PYTHON_SEED, NATIVE_SEED = 0, 3


def text_of(*steps, seconds=10, shards=1, round_trip_ms=70, rate=20, clients=2, keys=4):
    return f"""
        title = "t"
        story = "s"
        duration_ms = {seconds * 1000}
        workloads = [{{kind = "counter", clients = {clients}, ops_per_second = {rate}, keys = {keys}}}]
        steps = [{", ".join("{" + step + "}" for step in steps)}]
        [cluster]
        shards = {shards}
        preferred_region = "east"
        round_trip_ms = {round_trip_ms}
        primaries_return_after_s = 2
        regions = {{east = ["e1", "e2"], west = ["w1", "w2"], north = ["n1"]}}
    """


class Run:
    """A finished simulation, which has met its expectations."""

    def __init__(self, text, seed=PYTHON_SEED):
        self._events = []
        self.sim = ScenarioSimulation(
            parse_scenario(text, "t.toml"), seed, sink=lambda *it: self._events.append(it)
        )
        self.outcome = self.sim.run()
        assert self.outcome.violations == []

    def seconds_of(self, event):
        """Return the times of a node event, in seconds since the workloads began."""
        began_us = self.outcome.work_began_us
        return [
            (at - began_us) / 1e6 for at, _, what in self._events if what.startswith(event) and at > began_us
        ]

    @property
    def primary_az(self):
        return self.sim.primary_of("0001").az


def test_primary_returns_once_to_the_preferred_region_although_another_region_is_down():
    run = Run(
        text_of(
            'at_ms = 500, action = "kill", target = "region:east", for_ms = 2500',
            'at_ms = 4000, action = "kill", target = "region:north"',
            'when = "primaries_preferred", action = "clock_jump", target = "n1", jump_ms = 1',
        )
    )
    (returned,) = run.seconds_of("primary_returns")
    assert returned >= 3 + 2 and run.primary_az in ("e1", "e2")


def test_primary_stays_away_from_a_region_that_keeps_failing():
    flapping = (
        'at_ms = 500, action = "kill", target = "region:east", for_ms = 1500, repeat = 4, every_ms = 3000'
    )
    run = Run(text_of(flapping, seconds=12))
    assert run.seconds_of("became_leader") and not [at for at in run.seconds_of("primary_returns") if at < 12]


@pytest.mark.nightly
def test_returns_become_rarer_if_the_primary_leaves_again_after_each():
    steps = [
        f'at_ms = 100, action = "kill", target = "{az}"' for az in ("e2", "w2")
    ]  # so two nodes alternate
    steps += [
        'when = "primaries_preferred", after_ms = 500, action = "transfer", target = "shard:0001"',
        'when = "primary_moved", action = "clock_jump", target = "n1", jump_ms = 1',
    ] * 3
    text = text_of(*steps, seconds=22, rate=2)
    first, second, third = Run(text).seconds_of("primary_returns")[:3]
    assert second - first >= 4 and third - second >= 8


@pytest.mark.parametrize("seed", [PYTHON_SEED, NATIVE_SEED])
def test_a_write_waits_for_about_one_round_trip_while_others_are_in_flight(seed):
    text = text_of(seconds=3, round_trip_ms=200, rate=100, clients=40)
    run = Run(text + "[expect]\ncheck_faults = false", seed)
    writes = [op for op in run.outcome.history if op.command == "INCR" and op.result is Result.OK]
    assert len(writes) > 100
    assert 200 <= mean(op.ended_us - op.began_us for op in writes) / 1000 < 260  # without pipelining: 300


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [PYTHON_SEED, NATIVE_SEED])
def test_pipelined_clients_are_not_limited_by_the_round_trip(seed):
    config = config_of(parse_scenario(text_of(seconds=1), "t.toml"), seed)
    load = WorkloadConfig("counter", clients=5, ops_per_second=4_000, keys=50, depth=100)
    outcome = run_config(replace(config, workloads=(load,), segment_bytes=1 << 20))
    writes = [op for op in outcome.history if op.command == "INCR" and op.result is Result.OK]
    assert outcome.violations == [] and outcome.acked > 3_000
    assert median(op.ended_us - op.began_us for op in writes) / 1000 < 95


@pytest.mark.skipif(native.core is None, reason="needs the C extension")
def test_new_primary_hands_the_log_to_the_c_extension_under_continuous_writes():
    killing = 'at_ms = 200, action = "kill", target = "region:east"'
    run = Run(text_of(killing, seconds=4, rate=300, clients=64), NATIVE_SEED)
    assert [at for at in run.seconds_of("log_lent leads=True") if 0.2 < at < 4]


@pytest.mark.parametrize("seed", [PYTHON_SEED, NATIVE_SEED])
def test_longest_round_trip_causes_no_election_and_no_doubt_in_a_planned_failover(seed):
    steps = (
        'at_ms = 500, action = "kill", target = "e2"',
        'at_ms = 3000, action = "transfer", target = "shard:0001"',
    )
    run = Run(text_of(*steps, seconds=14, round_trip_ms=400, rate=10, clients=8), seed)
    assert len(run.seconds_of("became_candidate")) == 2 and run.primary_az == "e1"  # away, and back
    assert not [
        op
        for op in run.outcome.history
        if op.result is Result.DOUBT and op.began_us > run.outcome.work_began_us + 2e6
    ]


@pytest.mark.nightly
def test_slots_move_over_the_longest_round_trip():
    emptying = 'at_ms = 4000, action = "empty", target = "shard:0002"'
    run = Run(text_of(emptying, seconds=45, shards=2, round_trip_ms=400, rate=60, clients=48, keys=400))
    assert {run.sim.owner(slot) for slot in range(16384)} == {"0001"}
    assert len(run.seconds_of("move_started")) == 1, "a move was aborted and repeated"


@pytest.mark.parametrize("seed", seeds(0, 24))
def test_random_faults_lose_nothing_when_each_zone_is_a_distant_region(seed):
    drawn = draw_base_config(seed, draws_routers=False)
    derived = RaftConfig.for_round_trip(40)
    timing = ("election_timeout_min_ms", "election_timeout_max_ms", "heartbeat_ms", "lease_ms")
    raft = replace(
        drawn.raft,
        round_trip_ms=40,
        **{key: max(getattr(it, key) for it in (derived, drawn.raft)) for key in timing},
    )
    regions = Regions(
        tuple(Region(f"region-{az}", (az,)) for az in drawn.azs), preferred=f"region-{drawn.azs[0]}"
    )
    outcome = run_config(replace(drawn, regions=regions, region_delay_us=20_000, raft=raft))
    assert outcome.violations == []


@pytest.mark.nightly
def test_asynchronous_replication_loses_writes_in_region_loss_and_runs_every_step():
    outcome = run_seed(1, subject="async", scenario=load(find("region_loss")))
    assert outcome.lost and not [it for it in outcome.violations if it.kind == EXPECTATION]


def test_a_run_with_regions_can_be_saved_and_replayed():
    config = config_of(parse_scenario(text_of(), "t.toml"), 1)
    assert replay.load(replay.dump(config, "azimuth"), "t.json") == (config, "azimuth")


@pytest.mark.parametrize(
    ("old", "new", "error"),
    [
        ("region:east", "region:south", "is not a target; there are .*region:east, region:west"),
        (', north = ["n1"]', "", "regions: shard 0001: without region east .* add a zone in a third region"),
        ('preferred_region = "east"', 'preferred_region = "e1"', "preferred_region: 'e1' is not a region"),
        ('preferred_region = "east"', "", "primaries_preferred needs a preferred_region"),
        ('action = "kill"', 'action = "replicas"', "cannot be used in a scenario with regions"),
    ],
)
def test_a_mistake_about_regions_in_a_scenario_file_is_explained(old, new, error):
    text = text_of('when = "primaries_preferred", action = "kill", target = "region:east"')
    with pytest.raises(ConfigError, match=rf"t\.toml:\d+: .*{error}"):
        parse_scenario(text.replace(old, new), "t.toml")
