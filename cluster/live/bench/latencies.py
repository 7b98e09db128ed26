"""Latency histograms that count every operation, with an error of less than 2 %.

A histogram is `{µs: count}`. The histograms of several rounds are added, because a mean of percentiles is
meaningless.
"""

from collections import Counter
from collections.abc import Iterable, Mapping

PRECISION_BITS = 6  # a value keeps its 6 highest bits, so a bucket is at most 1/32 of it wide

Histogram = Mapping[int, int]


def step(latency_us: int) -> int:
    """Return the midpoint of the histogram bucket that contains `latency_us`."""
    dropped = latency_us.bit_length() - PRECISION_BITS
    return latency_us if dropped <= 0 else (latency_us >> dropped << dropped) + (1 << dropped >> 1)


def histogram(latencies_us: Iterable[int]) -> Histogram:
    return dict(Counter(map(step, latencies_us)))


def added(histograms: Iterable[Histogram]) -> Histogram:
    total: Counter[int] = Counter()
    for each in histograms:
        total.update(each)
    return dict(total)


def percentile(counted: Histogram, percent: float) -> int:
    """Return the nearest-rank percentile of a histogram, in µs. Raises ValueError if the histogram is
    empty."""
    missing = round(sum(counted.values()) * percent / 100, 6)  # in floats, 99.9 % of 1,000 is above 999
    for value in sorted(counted):
        missing -= counted[value]
        if missing <= 0:
            return value
    raise ValueError("no latencies")
