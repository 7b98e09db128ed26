"""The native log path under the simulator's checkers and faults: power cuts, torn writes, lost, duplicated
and late messages, elections and slow disks."""

import pytest

from azimuth.cluster import native
from tests.native.rebuild import json_of

pytestmark = [
    pytest.mark.nightly,
    pytest.mark.skipif(native.core is None, reason="the native path is not built"),
]

SEEDS = (3,)  # it found a bug, as did 10, 39, 42 and 1114
LATE = [pytest.param((10, 39, 42, 1114), marks=pytest.mark.nightly)]
LATE += [pytest.param(range(first, first + 17), marks=pytest.mark.extended) for first in range(100, 200, 17)]


@pytest.mark.apart
@pytest.mark.parametrize("seeds", [SEEDS, *LATE])
def test_no_write_is_lost_while_the_log_is_handed_off(seeds: tuple[int, ...]) -> None:
    report = json_of("tests.native.log_seeds", *seeds, native="1")
    assert report["broken"] == {}, "again: python -m tests.native.log_seeds SEED"
    assert report["by leaders"] > 0
    assert report["by followers"] > 0
    assert report["taken back"] > 0
