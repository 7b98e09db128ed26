"""The systems under test, Azimuth or a peer, as the load generator and the result tables see them."""

import time
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Protocol

from azimuth.cluster.live.bench.connections import fill
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.generator import run_generator
from azimuth.cluster.live.bench.jobs import LIBRARIES, run_jobs
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.operations.waiting import Waiter

WAIT_TIMEOUT_S = 60.0


class Contender(Protocol):
    """A system that the load generator can fill with keys and put under load."""

    @property
    def name(self) -> str: ...

    def run(self, load: Load) -> Figures: ...

    def fill(self, load: Load) -> None: ...


@dataclass(frozen=True, slots=True)
class Side:
    name: str
    port: int  # the client port of any of its nodes
    processes: Mapping[str, Sequence[int]]  # pids by role: "nodes", "engines", "servers"
    confirm: str = ""  # a command that follows each write, to give the durability that the comparison needs
    tls: str = ""  # path of a CA certificate, as in Load
    node_ports: Sequence[int] = ()  # of all nodes, if the system is Azimuth
    users: str = ""  # as in Load; if empty, those of the load are used
    is_proxy: bool = False  # it does not know CLUSTER SLOTS
    server_port: int = 0  # of the first server behind such a proxy

    def _directed(self, load: Load) -> Load:
        """Return `load` with this system's address and logins."""
        users, finds_shards = self.users or load.users, int(not self.is_proxy)
        return replace(load, port=self.port, tls=self.tls, users=users, finds_shards=finds_shards)

    def run(self, load: Load) -> Figures:
        watch = " ".join(f"{role}:{','.join(map(str, pids))}" for role, pids in self.processes.items())
        ports = ",".join(map(str, self.node_ports))
        load = replace(self._directed(load), confirm=self.confirm, watch=watch, node_ports=ports)
        return run_jobs(load) if load.work in LIBRARIES else run_generator(load)

    def fill(self, load: Load) -> None:
        """Write every key of `load` to this system."""
        fill(self._directed(load))


def wait_until(true: Callable[[], bool], waiting_for: str) -> None:
    """Poll the function `true` until it returns True. Raises BenchError after a minute."""
    Waiter(WAIT_TIMEOUT_S, poll_s=0.02, error=BenchError, clock=time).until(true, waiting_for)
