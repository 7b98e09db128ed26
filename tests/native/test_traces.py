"""The simulator shows the same on both builds."""

import pytest

from azimuth.cluster import native
from tests.native.building import json_of

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")


@pytest.mark.parametrize("seeds", [range(2), pytest.param(range(2, 40), marks=pytest.mark.nightly)])
def test_the_same_steps_give_the_same_replies_and_logs(seeds):
    plain, in_c = (json_of("tests.native.traces", *seeds, native=choice) for choice in "01")
    assert plain["lines"] == in_c["lines"]
    assert plain["lent"] == 0
    assert in_c["lent"] > len(in_c["lines"]) / 2


@pytest.mark.nightly
@pytest.mark.parametrize("seed", [3, 10])
def test_a_seed_is_the_same_run_with_the_extension_and_without(seed):
    command = ("azimuth.cli.main", "sim", "run", "--seed", seed, "--json")
    without, installed = (json_of(*command, native=choice) for choice in ("0", ""))
    assert without["trace_hash"] == installed["trace_hash"]
