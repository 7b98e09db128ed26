"""The log's steady path in C, under the simulator's faults and checkers: power cuts, torn writes, lost,
doubled and late messages, elections, slow disks."""

import pytest

from azimuth.cluster import native
from tests.native.rebuild import json_of

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

SEEDS = (3, 10)  # each found a fault, as did 39, 42 and 1114
LATE = [pytest.param((39, 42, 1114), marks=pytest.mark.nightly)]
LATE += [pytest.param(range(first, first + 25), marks=pytest.mark.nightly) for first in range(100, 200, 25)]


@pytest.mark.apart
@pytest.mark.parametrize("seeds", [SEEDS, *LATE])
def test_nothing_is_lost_while_the_log_is_lent(seeds: tuple[int, ...]) -> None:
    told = json_of("tests.native.log_seeds", *seeds, native="1")
    assert told["broken"] == {}, "again: python -m tests.native.log_seeds SEED"
    assert told["by leaders"] > 0
    assert told["by followers"] > 0
    assert told["taken back"] > 0
