"""The times of a log on a node that does not archive."""

import random

from azimuth.cluster.changes import log_times
from azimuth.cluster.changes.log_times import LogTimes, merged_times
from azimuth.cluster.changes.logs import TimePoint

ORIGIN = 7
END = 1 << 60


class MemoryFile:
    def __init__(self):
        self.data = bytearray()

    def read(self):
        return bytes(self.data)

    def write(self, position, data):
        self.data[position : position + len(data)] = data


def observed(file, *points):
    times = LogTimes(file)
    for offset, time_ms in points:
        times.observe(ORIGIN, offset, time_ms)
    return times


def known(times):
    return [point for point in times.between(ORIGIN, 0, END) if point.time_ms]


def test_effects_of_a_period_without_points_have_no_time():
    times = observed(None, (10, 1_000), (20, 1_100), (90, 60_000), (95, 60_100))
    assert times.between(ORIGIN, 10, 95) == [(10, 1_000), (20, 1_100), (20, 0), (90, 60_000), (95, 60_100)]
    assert times.between(ORIGIN, 40, 50) == [(40, 0)]
    assert times.between(ORIGIN, 10, 20) == [(10, 1_000), (20, 1_100)]
    assert times.between(ORIGIN, 90, 95) == [(90, 60_000), (95, 60_100)]
    assert [times.open_gap(ORIGIN, now_ms) for now_ms in (61_000, 70_000)] == [None, 95]


def test_members_fill_each_others_gaps():
    first = [(10, 100), (10, 0), (30, 310), (40, 410), (40, 0), (70, 710)]
    second = [(10, 101), (20, 200), (30, 300), (30, 0), (60, 600), (70, 700), (80, 800)]
    members = [list(map(TimePoint._make, it)) for it in (first, second)]
    merged = merged_times(members, 70)
    assert [offset for offset, time_ms in merged if not time_ms] == [40]
    assert {offset for offset, time_ms in merged if time_ms} == {10, 20, 30, 40, 60, 70}


def test_write_lies_between_the_last_idle_time_and_the_next_and_an_idle_log_writes_nothing():
    file = MemoryFile()
    times = observed(file, (10, 1_000), (10, 2_000), (10, 9_000), (30, 9_200))
    size = len(file.data)
    times.observe(ORIGIN, 30, 20_000)
    assert len(file.data) == size
    assert times.between(ORIGIN, 0, 30) == [(0, 0), (10, 1_000), (10, 9_000), (30, 9_200), (30, 20_000)]
    assert times.between(ORIGIN, 10, 29) == [(10, 9_000)]
    assert [times.reached_ms(ORIGIN, offset) for offset in (10, 11, 31)] == [1_000, 9_200, 0]


def test_times_of_another_history_are_never_returned():
    file = MemoryFile()
    times = observed(file, (10, 1_000), (90, 2_000))
    assert times.between(ORIGIN + 1, 0, END) == []
    times.observe(ORIGIN + 1, 50, 3_000)
    assert times.between(ORIGIN + 1, 50, END) == LogTimes(file).between(ORIGIN + 1, 50, END) == [(50, 3_000)]


def test_clock_that_is_set_back_removes_the_later_times():
    file = MemoryFile()
    times = observed(file, (10, 1_000), (20, 900_000), (30, 2_000), (40, 3_000))
    for table in (times, LogTimes(file)):
        assert table.between(ORIGIN, 10, END) == [(10, 1_000), (30, 2_000), (40, 3_000)]


def test_table_and_file_are_bounded_and_damage_only_loses_points(monkeypatch):
    monkeypatch.setattr(log_times, "POINTS_MAX", 64)
    rng, file, points = random.Random(1), MemoryFile(), [(10 * at, 200 * at) for at in range(1, 500)]
    for first in range(0, len(points), 100):  # with restarts
        times = observed(file, *points[first : first + 100])
    assert len(known(times)) <= 64 and len(file.data) == 64 * 32
    assert known(LogTimes(file)) == points[-64:]
    for _ in range(20):
        file.data[rng.randrange(len(file.data))] ^= 1 << rng.randrange(8)
    del file.data[-5:]
    kept = known(LogTimes(file))
    assert len(kept) >= 43 and set(kept) < set(points)
