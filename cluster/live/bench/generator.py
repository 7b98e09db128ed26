"""A closed-loop load generator: each of N connections repeatedly sends a batch and waits for all its replies.

    python -m azimuth.cluster.live.bench.generator --port 7001 --work set --connections 50 --seconds 3

prints one JSON object. The same program drives both sides of a comparison, with a workload from workloads.py.
It reports its own CPU use: near one core, the generator was the bottleneck.

With `--confirm "WAITAOF 1 1 0"`, that command follows each round trip that writes, and is awaited too. This
is how Valkey gives the guarantee that Azimuth gives by default.
"""

import argparse
import json
import os
import subprocess
import sys
from collections.abc import Sequence
from dataclasses import asdict, replace
from functools import partial
from statistics import fmean
from typing import Any

import psutil

from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.live.bench.connections import open_connections
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.latencies import added, percentile
from azimuth.cluster.live.bench.load import GENERATOR, Figures, Load
from azimuth.cluster.live.bench.load_loop import run_in_c, run_in_python
from azimuth.cluster.live.bench.meter import Meter
from azimuth.cluster.live.bench.workloads import WORKLOADS

PROCESSES_MAX = 4
HANG_MARGIN_S = 30.0  # a run counts as hung if it overruns by this much


def drive(load: Load) -> Figures:
    """Generate `load` from this process, and return the measured throughput, latency and CPU use.

    Raises BenchError on an error reply, missing data, a closed connection or a timeout.
    """
    run = partial(run_in_c, load.library) if load.library and not load.tls else run_in_python
    with open_connections(load) as connections:
        meter = Meter(load, [psutil.Process()])
        outcome = run(connections, load.warmup_s, load.seconds)
        subscribers = WORKLOADS[load.work].subscribers
        ops = outcome.deliveries if subscribers else len(outcome.latencies_ns) * load.pipeline
        all_ops = outcome.all_operations * (subscribers or load.pipeline)
        return meter.stop([each // 1000 for each in outcome.latencies_ns], ops, all_ops, load.seconds)


def run_generator(load: Load) -> Figures:
    """Generate `load` from several child processes, and return their combined measurements.

    One process is started for every two cores. Raises BenchError on failure.
    """
    count = min(max((os.cpu_count() or 1) // 2, 1), PROCESSES_MAX, load.connections)
    if WORKLOADS[load.work].subscribers:
        count = 1  # a subscriber must know how many messages were published
    shares = [len(range(number, load.connections, count)) for number in range(count)]
    running: list[subprocess.Popen[str]] = []
    try:
        for seed, connections in enumerate(shares, load.seed):
            running.append(start_process(replace(load, connections=connections, seed=seed)))
        return merged([answer_of(process, load) for process in running])
    finally:
        end_children(running)


def start_process(load: Load) -> subprocess.Popen[str]:
    """Start a load generator process for `load`, in a new process session.

    Linux divides CPU time equally among sessions. A separate session gives the generator the same share as
    each server under test.
    """
    argv = [sys.executable, "-P", "-m", "azimuth.cluster.live.bench.generator"]
    for name, value in asdict(load).items():
        argv += [f"--{name.replace('_', '-')}", str(value)]
    return subprocess.Popen(
        argv, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, start_new_session=True
    )


def answer_of(process: subprocess.Popen[str], load: Load) -> Figures:
    try:
        out, stderr_text = process.communicate(timeout=load.warmup_s + load.seconds + HANG_MARGIN_S)
    except subprocess.TimeoutExpired:
        raise BenchError("the load generator hung") from None
    if process.returncode != 0:
        raise BenchError(
            (stderr_text.strip().splitlines() or ["the load generator failed without an error message"])[-1]
        )
    return figures_of(json.loads(out))


def merged(parts: Sequence[Figures]) -> Figures:
    """Combine the measurements of several load generator processes that ran concurrently against the same
    servers."""
    ops = sum(part.ops for part in parts)
    counted = added(part.histogram for part in parts)
    spent_us = {role: sum(part.cpu_us[role] * part.ops for part in parts) for role in parts[0].cpu_us}
    return Figures(
        ops=ops,
        seconds=fmean(part.seconds for part in parts),
        ops_per_s=sum(part.ops_per_s for part in parts),
        p50_us=percentile(counted, 50),
        p99_us=percentile(counted, 99),
        max_us=max(part.max_us for part in parts),
        histogram=counted,
        generator_cores=max(part.generator_cores for part in parts),
        # Each process measured the servers' total CPU time, but only its own share of the generator's.
        cpu_us={
            role: spent / ops / (1 if role == GENERATOR else len(parts)) for role, spent in spent_us.items()
        },
        native_share=parts[0].native_share,
    )


def figures_of(raw: dict[str, Any]) -> Figures:
    """Build Figures from a generator's JSON output, converting the histogram's keys back to integers."""
    return Figures(**{**raw, "histogram": {int(us): count for us, count in raw["histogram"].items()}})


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m azimuth.cluster.live.bench.generator", description="Load, as fast as it is answered."
    )
    for name, field in Load.__dataclass_fields__.items():
        is_port = name == "port"
        parser.add_argument(
            f"--{name.replace('_', '-')}",
            type=int if is_port else type(field.default),
            default=None if is_port else field.default,
            required=is_port,
            choices=WORKLOADS if name == "work" else None,
        )
    try:
        found = drive(Load(**vars(parser.parse_args())))
    except BenchError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        sys.exit(130)
    print(json.dumps(asdict(found)))


if __name__ == "__main__":
    main()
