"""Decides whether a figure of a process has grown between the second and the last quarter of a long run.

The first quarter is left out, because caches and buffers fill during it. Each quarter is represented by its
median, so that a single disturbed sample changes nothing. This module does no I/O.
"""

from collections.abc import Collection, Mapping, Sequence
from statistics import median
from typing import Final, NamedTuple

Sample = Mapping[str, Mapping[str, float]]  # the figures of one moment, by process and by name

PID: Final = "pid"
STOCK: Final = "stock Valkey"  # the process whose latencies show how disturbed the machine was
ALLOWED_INCREASE: Final = {"memory_mb": 4, "descriptors": 4, "threads": 2, "disk_mb": 6}
ALLOWED_FACTOR: Final = {"read_p99_us": 1.5, "write_p99_us": 1.5}


class Comparison(NamedTuple):
    """One figure of one process. Latencies are multiples of the stock Valkey's in the same quarter."""

    process: str
    figure: str
    restarts: int
    second: float  # the median of the second quarter
    last: float  # the median of the last quarter
    limit: float  # for `last`

    @property
    def has_grown(self) -> bool:
        return self.last > self.limit


def compare_quarters(samples: Sequence[Sample], fluctuating: Collection[str] = ()) -> list[Comparison]:
    """Compare each figure of each process in `samples`, which were taken at even intervals.

    Some amounts rise and fall by design, so their limit starts at the second quarter's peak instead of its
    median. These are disk use, and the amounts of a process that was restarted or is in `fluctuating`.
    """
    comparisons = []
    for process in sorted(samples[0].keys() - {STOCK}):
        restarts = len({sample[process][PID] for sample in samples}) - 1
        for figure in (name for name in samples[0][process] if name != PID):
            second, last = _quarters(samples, process, figure)
            if figure in ALLOWED_FACTOR:
                stock_second, stock_last = map(median, _quarters(samples, STOCK, figure))
                # A machine that has become quieter helps the stock Valkey most, which raises the ratio. So
                # the limit is never below the allowed multiple of the earlier latency itself.
                limit = ALLOWED_FACTOR[figure] * median(second) / min(stock_second, stock_last)
                levels = median(second) / stock_second, median(last) / stock_last, limit
            else:
                fluctuates = restarts or figure == "disk_mb" or process in fluctuating
                limit = (max(second) if fluctuates else median(second)) + ALLOWED_INCREASE[figure]
                levels = median(second), median(last), limit
            comparisons.append(Comparison(process, figure, restarts, *levels))
    return comparisons


def _quarters(samples: Sequence[Sample], process: str, figure: str) -> tuple[list[float], list[float]]:
    """Return a figure's values in the second and in the last quarter of `samples`."""
    values, size = [sample[process][figure] for sample in samples], len(samples) // 4
    assert size, "a comparison needs at least four samples"
    return values[size : 2 * size], values[-size:]


def format_table(comparisons: Sequence[Comparison]) -> str:
    """Return a table with one line for each comparison."""
    lines = [
        f"{'process':<18}{'restarts':>8}  {'figure':<18}{'2nd quarter':>12}{'4th quarter':>12}{'limit':>9}"
    ]
    for one in comparisons:
        figure = one.figure.replace("_us", " / stock")
        lines.append(
            f"{one.process:<18}{one.restarts:>8}  {figure:<18}{one.second:>12.1f}{one.last:>12.1f}"
            f"{one.limit:>9.1f}{'  has grown' if one.has_grown else ''}"
        )
    return "\n".join(lines)
