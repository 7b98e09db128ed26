"""The table of measurements, keyed by their numbers in docs/reference/performance.md.

To add one, write a function that takes a `Run` and returns its result rows, and enter it in MEASURES with an
estimate of its duration.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from statistics import median

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.failover import p6_failover
from azimuth.cluster.live.bench.generator import BenchError
from azimuth.cluster.live.bench.recovery import p10_recovery
from azimuth.cluster.live.bench.results import Comparison, Result
from azimuth.cluster.live.bench.run import CURVE_CONNECTIONS, BenchSettings, Estimate, Run, Say
from azimuth.cluster.live.bench.scaling import SHARDS, p8_growth
from azimuth.cluster.live.bench.throughput import (
    p1_durable_set,
    p2_one_connection,
    p3_get,
    p4_pipelined_set,
    p5_mixed,
    p11_encrypted_set,
    p12_set_with_tls,
)

SIMULATED = ("--scenario", "everything_at_once", "--seeds", "0..6")


def p7_simulator(run: Run) -> list[Result]:
    """Measure the simulator's speed with faults enabled, in virtual seconds per second of CPU time."""
    run.say("P7: simulating")
    sweep = ("sim", "sweep", *SIMULATED, "--jobs", "1", "--keep-going", "--json")
    done = subprocess.run([sys.executable, "-P", "-m", "azimuth", *sweep], capture_output=True, text=True)
    if done.returncode:
        raise BenchError(f"the simulator: {(done.stderr.strip() or 'a seed failed').splitlines()[-1]}")
    speed = json.loads(done.stdout)["virtual_s_per_cpu_s"]
    work = "simulator, 3 shards × 3 AZs, faults on: virtual seconds"
    return [Result("P7", work, speed, "a second of processor time", 50, True)]


def p9_up(run: Run) -> list[Result]:
    """Measure how long `azimuth up` takes for 3 shards × 3 AZs, until every shard serves."""
    seconds = []
    for number in range(run.settings.rounds):
        run.say(f"P9: round {number + 1} of {run.settings.rounds}")
        with our_cluster(shards=3) as ours:
            seconds.append(ours.up_result.seconds)
    return [Result("P9", "up of 3 shards × 3 AZs until every shard serves", median(seconds), "s", 5, False)]


@dataclass(frozen=True, slots=True)
class Measure:
    function: Callable[[Run], list[Result]]
    seconds: Callable[[BenchSettings], float]  # estimates the duration


def _rounds(sides: int, *, curve: bool = False) -> Callable[[BenchSettings], float]:
    """Return a function that estimates a benchmark's duration in seconds from the benchmark settings.

    `sides` is the number of systems that the benchmark compares. Set `curve` if the benchmark can also
    measure latency at several connection counts, which takes extra time.
    """

    def seconds(settings: BenchSettings) -> float:
        steps = len(CURVE_CONNECTIONS) * sides * 3 if curve and settings.curves else 0
        return 10 + settings.rounds * sides * (settings.seconds + 2) + steps

    return seconds


MEASURES: dict[str, Measure] = {
    "P1": Measure(p1_durable_set, _rounds(3, curve=True)),
    "P2": Measure(p2_one_connection, _rounds(5)),
    "P3": Measure(p3_get, _rounds(2, curve=True)),
    "P4": Measure(p4_pipelined_set, _rounds(2)),
    "P5": Measure(p5_mixed, _rounds(3, curve=True)),
    "P6": Measure(p6_failover, lambda settings: 5 + settings.kills * 7),
    "P7": Measure(p7_simulator, lambda settings: 20),
    "P8": Measure(p8_growth, lambda settings: len(SHARDS) * (15 + 3 * settings.rounds * settings.seconds)),
    "P9": Measure(p9_up, lambda settings: settings.rounds * 6),
    "P10": Measure(p10_recovery, lambda settings: 30 + settings.data_mb * (0.05 + 0.04 * settings.rounds)),
    "P11": Measure(p11_encrypted_set, _rounds(2)),
    "P12": Measure(p12_set_with_tls, _rounds(2)),
}
DEFAULT_MEASURES = ("P1", "P3", "P6", "P9")


def run_bench(
    settings: BenchSettings, only: Sequence[str] | None, say: Say
) -> tuple[list[Result], list[Comparison]]:
    """Run the benchmarks named in `only` (such as "P1"), or the default ones if `only` is None.

    Returns the rows of the results table, and the detailed measurements of each comparison between systems.
    `say` is called with progress messages. Raises ConfigError for an unknown name, and BenchError if a
    benchmark fails.
    """
    names = list(DEFAULT_MEASURES) if only is None else list(only)
    unknown = [name for name in names if name not in MEASURES]
    if unknown:
        raise ConfigError(f"no measurement {unknown[0]!r}; there are {', '.join(MEASURES)}")
    estimate = Estimate([MEASURES[name].seconds(settings) for name in names], say)
    run = Run(settings, estimate.say)
    results = []
    for name in names:
        results += MEASURES[name].function(run)
        estimate.measurement_done()
    return results, run.comparisons
