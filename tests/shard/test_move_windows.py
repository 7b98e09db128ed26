"""A slot move compares a value with uneven elements in windows that are neither huge nor needlessly small."""

import pytest

from azimuth.cluster.slot_moves.reads import WINDOW_ELEMENTS_MAX, WindowLimit

MB = 1 << 20
SHORT = [([b"RPUSH", b"key", *[b"1"] * 1_000], 50_000)] * 10
ONE = [b"RPUSH", b"key", b"1"]


@pytest.mark.parametrize(
    ("commands", "expected"),
    [
        ([*SHORT, (ONE, 7 * MB)] * 5, WINDOW_ELEMENTS_MAX),
        ([*SHORT, (ONE, 60 * MB), *SHORT], WINDOW_ELEMENTS_MAX),
        ([*SHORT, *[(ONE, MB)] * 40, *SHORT], 16),
        ([([b"XADD", b"key", b"1-1", *[b"field", b"1"] * 500], MB)] * 40, 16),
        ([([b"HSET", b"key", b"a", b"1", b"b", b"2"], MB), ([b"HPEXPIREAT", b"key"], 100)] * 40, 32),
    ],
    ids=["scattered", "one huge", "adjacent", "entries with many fields", "hash"],
)
def test_only_adjacent_long_elements_shrink_the_windows(commands, expected):
    limit = WindowLimit()
    for command, size in commands:
        limit.add(command, size)
    assert limit.elements_max == expected
