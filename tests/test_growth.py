"""Tests of the comparison that decides whether the endurance test has found a leak."""

import random

import pytest

from tests.support.growth import PID, STOCK, compare_quarters, format_table

ROUNDS = 120  # as in a run of two hours


def samples_of(figure, value_at, *, stock_at=lambda number: 100, pid_at=lambda number: 1):
    return [
        {"router": {PID: pid_at(number), figure: value_at(number)}, STOCK: {figure: stock_at(number)}}
        for number in range(ROUNDS)
    ]


def has_grown(samples, fluctuating=()):
    (comparison,) = compare_quarters(samples, fluctuating)
    return comparison.has_grown


def in_second_half(before, after):
    return lambda number: before if number < ROUNDS // 2 else after


@pytest.mark.parametrize(
    ("figure", "start", "leak_per_round"),
    [
        ("memory_mb", 60, 0.1),
        ("descriptors", 40, 0.1),
        ("threads", 12, 0.05),
        ("disk_mb", 30, 0.2),
        ("read_p99_us", 500, 10),
        ("write_p99_us", 2000, 40),
    ],
)
def test_slow_leak_is_found_in_noise_that_passes_without_it(figure, start, leak_per_round):
    chance = random.Random(1)
    level = [start * chance.uniform(0.95, 1.05) for _ in range(ROUNDS)]
    assert not has_grown(samples_of(figure, lambda number: level[number]))
    assert has_grown(samples_of(figure, lambda number: level[number] + leak_per_round * number))


def test_growth_in_the_first_quarter_passes():
    assert not has_grown(samples_of("memory_mb", lambda number: 2 * min(number, ROUNDS // 4)))


def test_growth_that_begins_in_the_last_quarter_is_found():
    assert has_grown(samples_of("memory_mb", lambda number: 60 + max(0, number - 3 * ROUNDS // 4)))


def test_single_peak_neither_fails_a_level_series_nor_hides_a_leak():
    assert not has_grown(samples_of("descriptors", lambda number: 500 if number == 110 else 40))
    assert has_grown(samples_of("descriptors", lambda number: 500 if number == 40 else 40 + number // 5))


def test_amount_that_rises_and_falls_may_stay_at_its_earlier_peak_but_not_above():
    def series(later):
        return lambda number: later if number >= ROUNDS // 2 else 50 + number % 30

    def restarted(number):
        return min(number // 30, 2)

    assert has_grown(samples_of("memory_mb", series(79)))
    for later, expected in ((79, False), (90, True)):
        assert has_grown(samples_of("disk_mb", series(later))) == expected
        assert has_grown(samples_of("memory_mb", series(later)), fluctuating={"router"}) == expected
        assert has_grown(samples_of("memory_mb", series(later), pid_at=restarted)) == expected


@pytest.mark.parametrize(
    ("own", "stock", "expected"),
    [
        pytest.param((500, 2000), (100, 400), False, id="the machine became slower"),
        pytest.param((500, 4000), (100, 400), True, id="the process slowed down more than the machine"),
        pytest.param((2000, 1000), (1000, 100), False, id="the machine became quieter"),
        pytest.param((2000, 4000), (1000, 100), True, id="the process slowed down on a quieter machine"),
    ],
)
def test_latency_is_judged_relative_to_the_stock_server(own, stock, expected):
    samples = samples_of("read_p99_us", in_second_half(*own), stock_at=in_second_half(*stock))
    assert has_grown(samples) == expected


def test_table_marks_the_figure_that_has_grown():
    samples = [
        {"router": {PID: 1, "threads": 3, "descriptors": 10 * number}, "engine": {PID: number, "threads": 5}}
        for number in range(4)
    ]
    assert [line.split() for line in format_table(compare_quarters(samples)).splitlines()[1:]] == [
        ["engine", "3", "threads", "5.0", "5.0", "7.0"],
        ["router", "0", "threads", "3.0", "3.0", "5.0"],
        ["router", "0", "descriptors", "10.0", "30.0", "14.0", "has", "grown"],
    ]


def test_too_few_samples_are_an_error():
    with pytest.raises(AssertionError, match="at least four"):
        compare_quarters(samples_of("threads", lambda number: 1)[:3])
