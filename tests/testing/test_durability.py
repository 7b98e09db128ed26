"""Azimuth's durability, as properties of generated scenarios. They use only the public API."""

import pytest
from hypothesis import Phase, given, settings
from hypothesis import strategies as st

from azimuth.testing import assert_held, simulate, strategies

pytestmark = pytest.mark.nightly

SEEDS = st.integers(0, 1000)
SMALL = strategies.topologies(max_shards=1)
CRASHES = ("power_cut", "kill", "lose_disk")


@pytest.mark.parametrize(
    "examples",
    [2, pytest.param(15, marks=pytest.mark.nightly), pytest.param(100, marks=pytest.mark.extended)],
)
@pytest.mark.parametrize("faults", [strategies.FAULTS, CRASHES], ids=["all faults", "crashes"])
def test_no_schedule_loses_an_acknowledged_write(faults, examples):
    topologies = SMALL if examples < 10 else strategies.topologies()

    @settings(max_examples=examples)
    @given(strategies.scenarios(topologies=topologies, faults=faults), SEEDS)
    def holds(scenario, seed):
        result = assert_held(scenario, seed=seed)
        assert result.lost == 0 < result.checked_writes

    holds()


@pytest.mark.nightly
def test_the_generated_schedules_make_asynchronous_replication_lose_writes():
    @settings(max_examples=50, phases=[Phase.generate], report_multiple_bugs=False)
    @given(strategies.scenarios(topologies=SMALL), SEEDS)
    def loses_nothing(scenario, seed):
        assert simulate(scenario, seed=seed, subject="async").lost == 0

    with pytest.raises(AssertionError):
        loses_nothing()
