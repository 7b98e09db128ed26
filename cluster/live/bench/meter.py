"""Measures the time, the CPU use and the share of native commands of one round."""

import time
from collections.abc import Sequence
from typing import NamedTuple

import psutil

from azimuth.cluster.live.bench.connections import command, connect
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.latencies import histogram, percentile
from azimuth.cluster.live.bench.load import GENERATOR, Figures, Load


class CommandCounts(NamedTuple):
    """The numbers of commands that nodes have handled in C and in Python."""

    native: int
    fallback: int


def read_info(load: Load, port: int, section: str) -> dict[str, str]:
    """Return the fields of one section of INFO from the server at `port`."""
    with connect(load, (load.host, port)) as connection:
        (info,) = connection.call(command("INFO", section))
    return dict(line.split(":", 1) for line in info.decode().splitlines() if ":" in line)


def count_commands(load: Load) -> CommandCounts:
    """Return the sums of the INFO counters of the nodes in `load.node_ports`."""
    native = fallback = 0
    for port in filter(None, load.node_ports.split(",")):
        fields = read_info(load, int(port), "stats")
        native += int(fields.get("native_commands", 0))
        fallback += int(fields.get("native_fallbacks", 0))
    return CommandCounts(native, fallback)


class Meter:
    """A measurement that starts when it is created. `generator` lists the processes that make the load."""

    def __init__(self, load: Load, generator: Sequence[psutil.Process]) -> None:
        self._load = load
        self._processes = {GENERATOR: generator}
        try:
            for role, _, pids in (word.partition(":") for word in load.watch.split()):
                self._processes[role] = [psutil.Process(int(pid)) for pid in pids.split(",")]
        except psutil.NoSuchProcess:
            raise BenchError("a server exited") from None
        self._commands = count_commands(load)
        self._cpu_s = self._read_cpu_s()
        self._began = time.monotonic()

    def _read_cpu_s(self) -> dict[str, float]:
        """Return the CPU seconds used so far by each role, including child processes that have exited, such
        as those that wrote snapshots."""
        try:
            return {
                role: sum(sum(each.cpu_times()[:4]) for each in group)
                for role, group in self._processes.items()
            }
        except psutil.NoSuchProcess:
            raise BenchError("a server exited") from None

    def stop(self, latencies_us: Sequence[int], ops: int, all_ops: int, window_s: float = 0) -> Figures:
        """End the measurement. `ops` operations ended in a window of `window_s`, by default the whole time.
        CPU time is divided by `all_ops`, the number of operations since the meter was created."""
        elapsed_s = time.monotonic() - self._began
        seconds = window_s or elapsed_s
        cpu_s = {role: spent - self._cpu_s[role] for role, spent in self._read_cpu_s().items()}
        commands = count_commands(self._load)
        native, fallback = (
            commands.native - self._commands.native,
            commands.fallback - self._commands.fallback,
        )
        counted = histogram(latencies_us)
        return Figures(
            ops=ops,
            seconds=seconds,
            ops_per_s=ops / seconds,
            p50_us=percentile(counted, 50),
            p99_us=percentile(counted, 99),
            max_us=max(latencies_us),
            histogram=counted,
            generator_cores=cpu_s[GENERATOR] / elapsed_s,
            cpu_us={role: spent * 1e6 / all_ops for role, spent in cpu_s.items()},
            native_share=native / (native + fallback) if native + fallback else None,
        )
