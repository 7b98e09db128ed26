"""Starts and stops the client processes of the demo and of live runs.

A client process exits when its standard input closes, so it cannot outlive its parent.
"""

import json
import subprocess
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from azimuth.cluster.control.local.launcher import tail
from azimuth.cluster.control.local.processes import end_children
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.operations.waiting import Waiter

STOP_TIMEOUT_S = 30.0


class WorkerFailed(AzimuthError):
    """A client process exited with an error, made no progress, or did not stop."""


class ClientProcesses:
    """A group of child processes that send requests to a cluster. Each process reads its JSON configuration
    from standard input, logs its operations to a file, and regularly prints its operation counts as JSON."""

    ok_exit_codes: tuple[int, ...] = (0,)  # exit codes that are not errors

    def __init__(self) -> None:
        self._processes: list[subprocess.Popen[str]] = []
        self._outputs: list[Path] = []
        self._reports: list[dict[str, int]] = []
        self.logs: list[Path] = []

    def begin(self, argv: Sequence[str], job: Mapping[str, Any]) -> None:
        output_path = Path(f"{job['log']}.progress")
        with open(output_path, "w", encoding="utf-8") as output:
            # In a separate session, so that only the parent gets Ctrl-C. It then closes the child's input.
            process = subprocess.Popen(
                argv, stdin=subprocess.PIPE, stdout=output, stderr=subprocess.STDOUT, text=True,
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

    def totals(self) -> Counter[str]:
        """Return the operation counts by outcome (such as "acked" or "in_doubt"), summed over the latest
        report of each process. Raises WorkerFailed if a process exited with an error."""
        for index, process in enumerate(self._processes):
            if process.poll() not in (None, *self.ok_exit_codes):
                lines = tail(self._outputs[index], 1)
                raise WorkerFailed(f"a client process ended: {lines[-1] if lines else 'it printed nothing'}")
        self._read_reports()
        return sum(map(Counter, self._reports), Counter[str]())

    def wait_first_acks(self, timeout_s: float) -> None:
        waiter = Waiter(timeout_s, error=WorkerFailed, clock=time)
        while True:
            self.totals()
            if all(report.get("acked", 0) > 0 for report in self._reports):
                return
            waiter.sleep_or_raise("the client processes", "one has had no operation acknowledged")

    def stop(self) -> None:
        """Ask the client processes to exit, and wait until they have. Each process first finishes and logs
        its operations in flight."""
        for process in self._processes:
            assert process.stdin is not None
            process.stdin.close()
        self._wait(STOP_TIMEOUT_S)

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
