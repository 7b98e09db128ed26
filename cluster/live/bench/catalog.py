"""The table of measurements, keyed by the names that `azimuth bench --only` accepts.

To add one, write a function that takes a `Run` and returns its result rows, and enter it in MEASURES with an
estimate of its duration.
"""

import json
import subprocess
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from statistics import median

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.live.bench.applications import (
    APPLICATIONS,
    JOB_LIBRARIES,
    measure_application,
    measure_jobs,
)
from azimuth.cluster.live.bench.archiving import measure_archiving
from azimuth.cluster.live.bench.azimuth import our_cluster
from azimuth.cluster.live.bench.changes import measure_changes, measure_history
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.failover import p6_failover
from azimuth.cluster.live.bench.jobs import LIBRARIES
from azimuth.cluster.live.bench.many_clients import (
    measure_connections,
    measure_fan_out,
    measure_large_get,
    measure_many_writers,
    measure_reconnects,
)
from azimuth.cluster.live.bench.migration import measure_following
from azimuth.cluster.live.bench.modules import check_modules, measure_json_set, measure_knn
from azimuth.cluster.live.bench.quiet_client import NEIGHBOURS, measure_quiet_client
from azimuth.cluster.live.bench.recovery import p10_recovery
from azimuth.cluster.live.bench.resharding import measure_resharding
from azimuth.cluster.live.bench.results import NAMES, Comparison, Result
from azimuth.cluster.live.bench.routing import DEPLOYMENTS, ROUTED_WORK, measure_routing
from azimuth.cluster.live.bench.run import CURVE_CONNECTIONS, BenchSettings, Estimate, Run, Say
from azimuth.cluster.live.bench.scaling import SHARDS, p8_growth
from azimuth.cluster.live.bench.sustained import measure_sustained
from azimuth.cluster.live.bench.throughput import (
    p1_durable_set,
    p2_one_connection,
    p3_get,
    p4_pipelined_set,
    p5_mixed,
    p11_encrypted_set,
    p12_set_with_tls,
)
from azimuth.cluster.live.bench.zones import ROUND_SHARE, measure_zones

SIMULATED = ("--scenario", "everything_at_once", "--seeds", "0..6")


def p7_simulator(run: Run) -> list[Result]:
    """Measure the simulator's speed with faults enabled, in virtual seconds per second of CPU time."""
    run.say("simulator: simulating")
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
        run.say(f"startup: round {number + 1} of {run.settings.rounds}")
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
        return 4 + settings.rounds * sides * (settings.seconds + 1) + steps

    return seconds


MEASURES: dict[str, Measure] = {
    "set": Measure(p1_durable_set, _rounds(3, curve=True)),
    "set-latency": Measure(p2_one_connection, _rounds(5)),
    "get": Measure(p3_get, _rounds(2, curve=True)),
    "pipelined-set": Measure(p4_pipelined_set, _rounds(2)),
    "mixed": Measure(p5_mixed, _rounds(3, curve=True)),
    "failover": Measure(p6_failover, lambda settings: 5 + settings.kills * 7),
    "simulator": Measure(p7_simulator, lambda settings: 20),
    "idle": Measure(p8_growth, lambda settings: len(SHARDS) * (15 + 3 * settings.rounds * settings.seconds)),
    "startup": Measure(p9_up, lambda settings: settings.rounds * 6),
    "recovery": Measure(
        p10_recovery, lambda settings: 30 + settings.data_mb * (0.05 + 0.04 * settings.rounds)
    ),
    "sustained": Measure(
        measure_sustained,
        lambda settings: 10 + 0.1 * settings.sustained_mb + 2.3 * settings.sustained_seconds,
    ),
    "json-set": Measure(measure_json_set, _rounds(2)),
    "knn": Measure(measure_knn, lambda settings: 50 + 4 * settings.rounds * settings.seconds),
    "encryption": Measure(p11_encrypted_set, _rounds(2)),
    "tls": Measure(p12_set_with_tls, _rounds(2)),
    "archiving": Measure(measure_archiving, _rounds(2)),
    "changes": Measure(measure_changes, lambda settings: 5 + settings.rounds * (15 + 8 * settings.seconds)),
    "history": Measure(measure_history, lambda settings: 20 + settings.data_mb * 0.04),
    "following": Measure(measure_following, _rounds(2)),
    "resharding": Measure(
        measure_resharding, lambda settings: 6 * settings.rounds * (12 + 3 * settings.seconds)
    ),
    "many-writers": Measure(measure_many_writers, _rounds(3)),
    "large-get": Measure(measure_large_get, _rounds(2)),
    "connections": Measure(measure_connections, lambda settings: 8 + 16 * settings.rounds),
    "reconnects": Measure(measure_reconnects, lambda settings: 8 + 60 * settings.rounds),
    "fan-out": Measure(measure_fan_out, lambda settings: 8 + 5 * settings.rounds),
    "quiet-client": Measure(measure_quiet_client, _rounds(2 * len(NEIGHBOURS))),
    "zones": Measure(
        measure_zones, lambda settings: 10 + 6 * settings.rounds * (ROUND_SHARE * settings.seconds + 1.5)
    ),
    **{name: Measure(partial(measure_application, name), _rounds(2)) for name in APPLICATIONS},
    **{name: Measure(partial(measure_jobs, name), _rounds(2)) for name in JOB_LIBRARIES},
    **{name: Measure(partial(measure_routing, name), _rounds(4 * len(ROUTED_WORK))) for name in DEPLOYMENTS},
}
DEFAULT_MEASURES = ("set", "get", "failover", "startup")
GROUPS = {
    "workloads": ("set", "get", "pipelined-set", "mixed", *APPLICATIONS, *JOB_LIBRARIES),
    "routers": tuple(DEPLOYMENTS),
    "clients": ("many-writers", "large-get", "connections", "reconnects", "fan-out", "quiet-client"),
    "modules": ("json-set", "knn"),
}


def select_measures(only: Sequence[str]) -> list[str]:
    """Return the benchmarks that `only` lists by name, id or group, in any letter case and each once.

    Raises ConfigError for an unknown name, and if a benchmark needs a program that is not installed.
    """
    names: list[str] = []
    for word in only:
        name = NAMES.get(word.upper(), word.lower())
        if name not in MEASURES and name not in GROUPS:
            raise ConfigError(f"no measurement {word!r}; there are {', '.join([*MEASURES, *GROUPS])}")
        names += [each for each in GROUPS.get(name, [name]) if each not in names]
    for name in names:
        if name in LIBRARIES and (missing := LIBRARIES[name].find_missing()):
            raise ConfigError(f"cannot measure {name}: {missing}")
    return names


def run_bench(
    settings: BenchSettings, only: Sequence[str] | None, say: Say
) -> tuple[list[Result], list[Comparison]]:
    """Run the benchmarks named in `only` (such as "set" or "P1"), or the default ones if `only` is None.

    Returns the rows of the results table, and the detailed measurements of each comparison between systems.
    `say` is called with progress messages. Raises ConfigError as `select_measures` does, before anything is
    measured, and BenchError if a benchmark fails.
    """
    default = GROUPS["modules"] if settings.modules else DEFAULT_MEASURES
    names = select_measures(default if only is None else only)
    check_modules(names, settings.modules)
    estimate = Estimate([MEASURES[name].seconds(settings) for name in names], say)
    run = Run(settings, estimate.say)
    results = []
    for name in names:
        try:
            results += MEASURES[name].function(run)
        except BenchError as error:
            raise BenchError(f"{name}: {error}") from None
        estimate.measurement_done()
    return results, run.comparisons
