"""Distributes the clients of a live run over processes, and starts and stops these.

Half of the processes go through redis-py's cluster client, half through sockets of their own
(`cluster/live/worker.py`). They end when their standard input closes, so they cannot outlive us.
"""

import json
import subprocess
import sys
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Any

from azimuth.cluster.control.launcher import tail
from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.live.worker import EXIT_UNREAD
from azimuth.cluster.runtime.processes import end_children
from azimuth.cluster.sim.scenario import Scenario, WorkloadKind
from azimuth.cluster.types import ShardId

WORKERS = 4
# Two more clients for each shard, so that its gaps can be told finely: all that one does is writes, and the
# other one only reads.
PROBE_KIND: WorkloadKind = "chain"
READ_PROBE_KIND: WorkloadKind = "register"
PROBES_PER_SECOND = 20.0
PROBE_KEYS = 2
OP_TIMEOUT_MS = 3000
FINAL_TIMEOUT_S = 60.0  # to read everything back
FIRST_FINAL_CLIENT = 10_000  # clients that read everything back have numbers of their own
STOP_TIMEOUT_S = 30.0
POLL_S = 0.05
ARGV = (sys.executable, "-P", "-m", "azimuth.cluster.live.worker")


class WorkerFailed(AzimuthError):
    """A client process ended, or would not."""


class Workers:
    def __init__(self, directory: Path, argv: Callable[[Sequence[str]], list[str]] = list) -> None:
        """`argv` makes the command line that starts a command where clients are."""
        self._directory = directory
        self._argv = argv
        self._processes: list[subprocess.Popen[str]] = []
        self._outputs: list[Path] = []
        self._reports: list[dict[str, int]] = []
        self.logs: list[Path] = []

    def start(
        self, scenario: Scenario, *, run: str, seed: int, addresses: Sequence[tuple[str, int]],
        shards: Mapping[ShardId, Sequence[Sequence[int]]], rate: float,
    ) -> None:  # fmt: skip
        for number, clients in enumerate(share_out(scenario, shards, rate)):
            if clients:
                job = self._job(number, run, seed, addresses, shards, clients, "work")
                self._begin(job)

    def final(
        self, scenario: Scenario, *, run: str, seed: int, addresses: Sequence[tuple[str, int]],
        shards: Mapping[ShardId, Sequence[Sequence[int]]],
    ) -> None:  # fmt: skip
        """One process that reads everything back."""
        keys = {PROBE_KIND: PROBE_KEYS}
        for work in scenario.workloads:
            keys[work.kind] = max(keys.get(work.kind, 0), keys_per_shard(work.keys, shards))
        clients = [
            client(FIRST_FINAL_CLIENT + number, kind, 1.0, keys[kind])
            for number, kind in enumerate(sorted(keys))
        ]
        self._begin(self._job(WORKERS, run, seed, addresses, shards, clients, "final"))

    def _job(
        self, number: int, run: str, seed: int, addresses: Sequence[tuple[str, int]],
        shards: Mapping[ShardId, Sequence[Sequence[int]]], clients: Sequence[Mapping[str, Any]], mode: str,
    ) -> dict[str, Any]:  # fmt: skip
        # Each begins with another node, so that no one of them must be alive.
        turned = [*addresses[number % len(addresses) :], *addresses[: number % len(addresses)]]
        return {
            "worker": number,
            "run": run,
            "via": "cluster" if number % 2 else "raw",
            "addresses": [list(address) for address in turned],
            "shards": {shard: [list(r) for r in ranges] for shard, ranges in shards.items()},
            "seed": seed,
            "clients": list(clients),
            "log": str(self._directory / f"ops-{number}"),
            "op_timeout_ms": round(OP_TIMEOUT_MS * slowness()),
            "final_timeout_s": FINAL_TIMEOUT_S * slowness(),
            "mode": mode,
        }

    def _begin(self, job: Mapping[str, Any]) -> None:
        output_path = Path(f"{job['log']}.progress")
        with open(output_path, "w", encoding="utf-8") as output:
            # A separate session: only this process gets Ctrl-C, and then closes their input.
            process = subprocess.Popen(
                self._argv(ARGV), stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT, text=True,
                start_new_session=True,
            )  # fmt: skip
        self._processes.append(process)
        self._outputs.append(output_path)
        self._reports.append({})
        self.logs.append(Path(job["log"]))
        assert process.stdin is not None
        process.stdin.write(json.dumps(job) + "\n")
        process.stdin.flush()

    def _read_reports(self) -> None:
        for index, path in enumerate(self._outputs):
            for line in reversed(tail(path, 50)):
                try:
                    self._reports[index] = json.loads(line)
                    break
                except ValueError:
                    continue

    def totals(self) -> dict[str, int]:
        """Acknowledged, failed and in doubt so far. WorkerFailed if one has ended in error."""
        for index, process in enumerate(self._processes):
            if process.poll() not in (None, 0, EXIT_UNREAD):
                lines = tail(self._outputs[index], 1)
                raise WorkerFailed(f"a client process ended: {lines[-1] if lines else 'it printed nothing'}")
        self._read_reports()
        names = ("acked", "failed", "in_doubt")
        return {name: sum(report.get(name, 0) for report in self._reports) for name in names}

    def wait_first_acks(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        while True:
            self.totals()
            if all(report.get("acked", 0) > 0 for report in self._reports):
                return
            if time.monotonic() > deadline:
                raise WorkerFailed(f"the clients got nothing acknowledged in {timeout_s:.0f} s")
            time.sleep(POLL_S)

    def stop(self) -> None:
        """Let every operation under way end and be recorded."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
        self._wait(STOP_TIMEOUT_S)

    def wait_final(self, timeout_s: float) -> int:
        """The reading process ends by itself. Returns how many keys it could not read."""
        self._wait(timeout_s + STOP_TIMEOUT_S)
        return sum(report.get("unread", 0) for report in self._reports)

    def _wait(self, timeout_s: float) -> None:
        deadline = time.monotonic() + timeout_s
        for process in self._processes:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                raise WorkerFailed("a client process did not stop") from None
        self.totals()

    def kill(self) -> None:
        end_children(self._processes)


def client(number: int, kind: str, ops_per_second: float, keys: int) -> dict[str, Any]:
    return {"client": number, "kind": kind, "ops_per_second": ops_per_second, "keys": keys}


def keys_per_shard(keys: int, shards: Mapping[ShardId, object]) -> int:
    return max(1, keys // len(shards))


def share_out(
    scenario: Scenario, shards: Mapping[ShardId, object], rate: float
) -> list[list[dict[str, Any]]]:
    """The clients of each process: every workload's in turn, so that each process has some of each kind."""
    shared: list[list[dict[str, Any]]] = [[] for _ in range(WORKERS)]
    number = 0
    for work in scenario.workloads:
        for _ in range(work.clients):
            rate_of_each = rate * work.ops_per_second / work.clients
            keys = keys_per_shard(work.keys, shards)
            # What is judged by search must stay short, and a process counts its own operations only.
            place = 0 if work.kind == "small" else number % WORKERS
            shared[place].append(client(number, work.kind, rate_of_each, keys))
            number += 1
    for shard in sorted(shards):
        for kind, reads_only in ((PROBE_KIND, False), (READ_PROBE_KIND, True)):
            probe = client(number, kind, PROBES_PER_SECOND, PROBE_KEYS)
            shared[number % WORKERS].append({**probe, "shards": [shard], "reads_only": reads_only})
            number += 1
    return shared
