"""What is measured: ours or a peer, as the load generator needs to know it, and as the tables call it."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from azimuth.cluster.live.bench.generator import BenchError, Figures, Load, fill, run_generator

WAIT_TIMEOUT_S = 60.0


class Contender(Protocol):
    """Whatever can be put under load."""

    @property
    def name(self) -> str: ...

    def run(self, load: Load) -> Figures: ...

    def fill(self, load: Load) -> None: ...


@dataclass(frozen=True, slots=True)
class Side:
    name: str
    port: int  # of any of its nodes
    processes: Mapping[str, Sequence[int]]  # pids by what they do: "nodes", "engines", "servers"
    confirm: str = ""  # what must follow a SET to make it as safe as the comparison wants
    tls: str = ""  # as in Load

    def run(self, load: Load) -> Figures:
        watch = " ".join(f"{role}:{','.join(map(str, pids))}" for role, pids in self.processes.items())
        return run_generator(replace(load, port=self.port, confirm=self.confirm, watch=watch, tls=self.tls))

    def fill(self, load: Load) -> None:
        """All keys of the load are there afterwards."""
        fill(replace(load, port=self.port, tls=self.tls))


def wait_until(true: Callable[[], bool], failure: str) -> None:
    """BenchError if it does not become true in a minute."""
    deadline = time.monotonic() + WAIT_TIMEOUT_S
    while not true():
        if time.monotonic() > deadline:
            raise BenchError(failure)
        time.sleep(0.02)
