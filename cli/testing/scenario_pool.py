"""Runs live scenarios in parallel. Each run is a separate `azimuth scenario run` with its own ports.

Only the parent receives the terminal's Ctrl-C. It then terminates the runs and waits while each removes its
cluster. A run whose parent was killed finishes normally.
"""

import json
import subprocess
import sys
import threading
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from queue import SimpleQueue
from typing import Any, Final

from azimuth.cluster.control.local.port_range import format_port_range, ports_apart
from azimuth.cluster.control.local.processes import uninterrupted

COMMAND: Final = (sys.executable, "-P", "-m", "azimuth.cli.main", "scenario", "run")


class LivePool:
    """A pool of scenario processes. Use it as `with LivePool(jobs) as pool: for number, result in
    pool.run(commands): …`"""

    def __init__(self, jobs: int) -> None:
        self._threads = ThreadPoolExecutor(jobs)
        self._ports: SimpleQueue[range] = SimpleQueue()
        for ports in ports_apart(jobs):
            self._ports.put(ports)
        self._lock = threading.Lock()
        self._closed = False
        self._children: set[subprocess.Popen[str]] = set()

    def __enter__(self) -> LivePool:
        return self

    def __exit__(self, *error: object) -> None:
        """Terminate all runs and wait for them to exit."""
        with uninterrupted():
            with self._lock:
                self._closed = True
                for child in self._children:
                    child.terminate()
            self._threads.shutdown(cancel_futures=True)

    def run(self, commands: Sequence[Sequence[str]]) -> Iterator[tuple[int, dict[str, Any] | str]]:
        """Run `azimuth scenario run` with each argument list in `commands`. As each run ends, yield its index
        and its JSON result, or a one-line error."""
        numbers = {
            self._threads.submit(self._run_one, command): number for number, command in enumerate(commands)
        }
        for future in as_completed(numbers):
            yield numbers[future], future.result()

    def _run_one(self, words: Sequence[str]) -> dict[str, Any] | str:
        ports = self._ports.get()
        argv = [*COMMAND, *words, "--json", "--ports", format_port_range(ports)]
        try:
            with self._lock:
                if self._closed:
                    return "was not started"
                child = subprocess.Popen(
                    argv, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                    process_group=0,
                )  # fmt: skip
                self._children.add(child)
            out, err = child.communicate()
            with self._lock:
                self._children.remove(child)
        finally:
            self._ports.put(ports)
        try:
            result: dict[str, Any] = json.loads(out)
            return result
        except ValueError:
            lines = err.splitlines() or [f"ended with exit code {child.returncode} and printed nothing"]
            return lines[-1].removeprefix("azimuth: ")
