"""The guarantee of `--read-from zone-session`, with a bound of 100 µs. A line that begins with R is an
operation that the router has answered."""

import pytest

from azimuth.cluster.scenario.checkers.zone_session import check_zone_session
from tests.scenario.checkers.support import story

GOOD = {
    "the router misses a recent write of another client": "0-1 SET a, 10-20 SET b, R 110-115 GET = a",
    "the router misses what another client has just read": "0-1 SET a, 10-500 SET b, 11-12 GET = b, "
    "R 20-21 GET = a",
}
BAD = {
    "the router misses a write that is older than the bound": "0-1 SET a, 10-20 SET b, R 121-125 GET = a",
    "the router misses a write that it has acknowledged": "R 0-1 SET a, R 10-20 SET b, R 21-22 GET = a",
    "the router misses a write that it has shown": "R 0-1 SET a, 10-20 SET b, R 21-22 GET = b, "
    "R 23-24 GET = a",
    "another client misses a recent write": "0-1 SET a, 210-220 SET b, 221-222 GET = a",
    "a write of the router is ordered before an earlier one": "0-1 SET a, R 2-3 SET b, 400-401 GET = a",
}


def violations_in(text: str) -> list:
    lines = text.split(", ")
    history = story("register", "\n".join(line.removeprefix("R ") for line in lines))
    return check_zone_session(history, lambda op: lines[op.number].startswith("R "), 100)


@pytest.mark.parametrize("name", GOOD)
def test_history_within_the_guarantee_is_accepted(name) -> None:
    assert violations_in(GOOD[name]) == []


@pytest.mark.parametrize("name", BAD)
def test_history_outside_the_guarantee_is_rejected(name) -> None:
    assert violations_in(BAD[name])
