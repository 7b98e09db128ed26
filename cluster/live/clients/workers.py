"""Distributes the clients of a live run over processes.

Half of the processes use redis-py's cluster client, and half use raw sockets
(`cluster/live/clients/worker.py`). If the scenario has a router, all connect to it with raw sockets.
"""

import sys
from collections.abc import Mapping
from dataclasses import asdict
from pathlib import Path
from typing import Any

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.live.clients.client_processes import STOP_TIMEOUT_S, ClientProcesses
from azimuth.cluster.live.clients.worker import EXIT_UNREAD
from azimuth.cluster.live.harness.cluster import LiveCluster, shard_ranges
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.scenario.schema import Scenario, WorkloadKind
from azimuth.cluster.types import ShardId

WORKERS = 4
# Each shard gets two probe clients that measure its gaps with finer resolution: one only writes, and the
# other only reads.
PROBE_KIND: WorkloadKind = "chain"
READ_PROBE_KIND: WorkloadKind = "register"
PROBES_PER_SECOND = 20.0
PROBE_KEYS = 2
OP_TIMEOUT_MS = 3000
FINAL_TIMEOUT_S = 60.0  # time allowed for the final reads
FIRST_FINAL_CLIENT = 10_000  # the final readers' client numbers start here
ARGV = (sys.executable, "-P", "-m", "azimuth.cluster.live.clients.worker")


class Workers(ClientProcesses):
    """The client processes that run a scenario's workloads, and their router if the scenario has one."""

    ok_exit_codes = (0, EXIT_UNREAD)

    def __init__(self, directory: Path, cluster: LiveCluster) -> None:
        super().__init__()
        self._directory = directory
        self._cluster = cluster
        self._shards: dict[ShardId, list[list[int]]] = {}
        self._addresses: list[tuple[str, int]] = []
        self.router: TemporaryRouter | None = None

    @property
    def op_timeout_ms(self) -> int:
        router = self._cluster.timeouts.router
        return max(round(OP_TIMEOUT_MS * slowness()), 0 if router is None else router.client_timeout_ms)

    def start(self) -> None:
        # Saved for the final reads, because key names depend on the shards' slots at this time.
        self._shards, self._addresses = shard_ranges(self._cluster.topology), self._cluster.addresses()
        if (options := self._cluster.timeouts.router) is not None:
            self.router = TemporaryRouter(self._cluster.launcher, *options.arguments())
            self._cluster.routers.append(self.router)
        for number, clients in enumerate(share_out(self._cluster.scenario, self._shards)):
            if clients:
                self._begin(number, clients, "work")

    def close(self) -> None:
        """Kill the client processes and the router."""
        self.kill()
        if self.router is not None:
            self.router.close()

    def read_back(self) -> int:
        """Read back the keys of all workloads in a new client process, at the end of a run. Return the number
        of reads that did not succeed in time."""
        keys = {PROBE_KIND: PROBE_KEYS}
        for work in self._cluster.scenario.workloads:
            keys[work.kind] = max(keys.get(work.kind, 0), keys_per_shard(work.keys, self._shards))
        clients = [
            client(FIRST_FINAL_CLIENT + number, kind, 1.0, keys[kind])
            for number, kind in enumerate(sorted(keys))
        ]
        self._addresses = self._cluster.addresses()  # operations may have replaced the first nodes
        self._begin(WORKERS, clients, "final")
        self._wait(FINAL_TIMEOUT_S * slowness() + STOP_TIMEOUT_S)
        return self.totals()["unread"]

    def _begin(self, number: int, clients: list[dict[str, Any]], mode: str) -> None:
        # Each process starts with a different node, so no single node has to be alive.
        first = number % len(self._addresses)
        launcher = self._cluster.launcher
        job = {
            "worker": number,
            "via": "cluster" if number % 2 else "raw",
            "addresses": self._addresses[first:] + self._addresses[:first],
            "router": None if self.router is None else self.router.address,
            "shards": self._shards,
            "seed": self._cluster.seed,
            "clients": clients,
            "log": str(self._directory / f"ops-{number}"),
            "op_timeout_ms": self.op_timeout_ms,
            "final_timeout_s": FINAL_TIMEOUT_S * slowness(),
            "mode": mode,
            "setup": asdict(self._cluster.scenario.setup),
            "authority": self._cluster.security.authority,
            # What passes the announced ports is counted as the traffic of the user's program.
            "config": str(launcher.config_path) if launcher.topology.nodes[0].announce_port else None,
        }
        self.begin(self._cluster.client_argv(ARGV), job)


def client(number: int, kind: str, ops_per_second: float, keys: int) -> dict[str, Any]:
    return {"client": number, "kind": kind, "ops_per_second": ops_per_second, "keys": keys}


def keys_per_shard(keys: int, shards: Mapping[ShardId, object]) -> int:
    return max(1, keys // len(shards))


def share_out(scenario: Scenario, shards: Mapping[ShardId, object]) -> list[list[dict[str, Any]]]:
    """Distribute the scenario's clients over the client processes, and return one list of client settings per
    process.

    Clients are assigned round-robin, so that each process gets a mix of workloads. Each shard also gets one
    extra writer and one extra reader, which measure how long it is unavailable.
    """
    shared: list[list[dict[str, Any]]] = [[] for _ in range(WORKERS)]
    number = 0
    for work in scenario.workloads:
        for _ in range(work.clients):
            rate_of_each = work.ops_per_second / work.clients
            keys = keys_per_shard(work.keys, shards)
            # Histories that are checked by search must stay short, and a process counts only its own
            # operations, so all `small` clients share one process.
            place = 0 if work.kind == "small" else number % WORKERS
            sizes = {"value_bytes": work.value_bytes} if work.value_bytes else {}
            shared[place].append({**client(number, work.kind, rate_of_each, keys), **sizes})
            number += 1
    for shard in sorted(shards):
        for kind, reads_only in ((PROBE_KIND, False), (READ_PROBE_KIND, True)):
            probe = client(number, kind, PROBES_PER_SECOND, PROBE_KEYS)
            shared[number % WORKERS].append({**probe, "shards": [shard], "reads_only": reads_only})
            number += 1
    return shared
