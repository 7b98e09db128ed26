"""Measures how the cost of a cluster grows with its number of shards.

    python benchmarks/cluster_size.py simulate [SHARDS...]    # default: 3 16 166; takes several minutes
    python benchmarks/cluster_size.py idle [SHARDS...]        # default: 1 3; starts real nodes

`simulate` loses one of three zones in the simulator, and starts it again. Each shard has three nodes, and
gets the same light load at every size. Message sizes are those of the protobuf encoding, without framing.
Only the CPU time differs between two runs.

`idle` reports the CPU time, memory and peer connections of real nodes without clients or data.
"""

import argparse
import sys
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import closing
from dataclasses import replace
from statistics import mean
from typing import Any, Final

import psutil

from azimuth.cluster.live.harness.cluster import FaultTools, LiveCluster
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from azimuth.cluster.raft.config import RaftConfig
from azimuth.cluster.runtime.net.codec import encode_message
from azimuth.cluster.scenario.document import parse_document
from azimuth.cluster.scenario.schema import Scenario
from azimuth.cluster.shard.routing.gossip import Gossip
from azimuth.cluster.sim.scenario_run import ScenarioSimulation
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

ZONE: Final = "az-a"
LOSS_AT_MS: Final = 1_100
LOSS_MS: Final = 1_000
RETURN_MS: Final = 200
STEADY_MS: Final = 1_000  # the time before the loss in which the usual traffic is counted
POLL_US: Final = 1_000
WRITES_PER_SHARD: Final = 5  # each second, besides those of the scenario's probes
SETTLE_S: Final = 5
IDLE_S: Final = 20
# The default heartbeat, but timeouts that cause no elections when all nodes share a busy machine.
IDLE_RAFT: Final = RaftConfig(election_timeout_min_ms=2_000, election_timeout_max_ms=4_000)

Figures = dict[str, str]


def zone_loss(shards: int) -> Scenario:
    """Return the scenario in which a zone of a cluster of `shards` shards loses power and returns."""
    load = {"kind": "chain", "clients": 16, "ops_per_second": WRITES_PER_SHARD * shards, "keys": shards}
    document = {
        "title": "A zone is lost",
        "story": "One of three zones loses power, and returns.",
        "duration_ms": LOSS_AT_MS + LOSS_MS + RETURN_MS,
        "cluster": {"shards": shards, "primaries_return_after_s": 30},
        "workloads": [load],
        "steps": [{"at_ms": LOSS_AT_MS, "action": "power_cut", "target": ZONE, "for_ms": LOSS_MS}],
    }
    return parse_document(document, "zone_loss.toml")


class MeasuredSimulation(ScenarioSimulation):
    """A simulated zone loss that counts the messages between nodes, and observes the nodes' shard maps."""

    def __init__(self, shards: int, seed: int) -> None:
        super().__init__(zone_loss(shards), seed)
        self.messages: Counter[tuple[str, bool]] = Counter()  # by period, and whether they are gossip
        self.message_bytes: Counter[tuple[str, bool]] = Counter()
        self.pairs: set[tuple[NodeId, NodeId]] = set()  # the nodes that exchanged messages
        self.primary_at_us: dict[ShardId, int] = {}  # when each shard had a primary outside the lost zone
        self.known_at_us: dict[ShardId, int] = {}  # when all running nodes knew that primary
        self.measuring_s = 0.0  # the CPU time of these measurements
        self.started_s = 0.0  # the process's CPU time when all shards first served
        self._loss_us = 0
        self._sent: list[tuple[NodeId, NodeId, Any]] = []

    def _safety_phase(self) -> None:
        self.started_s = time.process_time()
        self._loss_us = self.world.now + LOSS_AT_MS * 1000
        send = self.network.send

        def record_and_send(sender: NodeId, to: NodeId, message: object) -> None:
            self._sent.append((sender, to, message))
            send(sender, to, message)

        self.network.send = record_and_send  # type: ignore[method-assign]
        self._poll()
        super()._safety_phase()
        self.network.send = send  # type: ignore[method-assign]

    def _poll(self) -> None:
        began_s, since_us = time.process_time(), self.world.now - self._loss_us
        if since_us > -STEADY_MS * 1000:
            self._count("steady" if since_us <= 0 else "loss")
        self._sent.clear()
        if since_us > 0:
            self._observe_primaries(since_us)
        if self.accepting:
            self.world.after(POLL_US, self._poll)
        self.measuring_s += time.process_time() - began_s

    def _count(self, period: str) -> None:
        for sender, to, message in self._sent:
            kind = period, isinstance(message, Gossip)
            self.messages[kind] += 1
            self.message_bytes[kind] += len(encode_message(message))
            self.pairs.add((sender, to) if sender < to else (to, sender))

    def _observe_primaries(self, since_us: int) -> None:
        for shard in self.shards:
            if shard in self.known_at_us or (primary := self.primary_of(shard)) is None or primary.az == ZONE:
                continue
            self.primary_at_us.setdefault(shard, since_us)
            nodes = (machine.node for machine in self.machines_in_order)
            if all(it.inner.primary_of(shard) == primary.id for it in nodes if isinstance(it, AzimuthNode)):
                self.known_at_us[shard] = since_us


def simulate(shards: int, seed: int) -> Figures:
    """Simulate the loss of a zone, and return its figures. Exits if the run does not hold."""
    began_s = time.process_time()
    sim = MeasuredSimulation(shards, seed)
    outcome = sim.run()
    cpu_s = time.process_time() - began_s - sim.measuring_s
    if not outcome.ok or len(sim.known_at_us) < shards:
        sys.exit(f"{shards} shards, seed {seed}: the run did not hold: {outcome.violations}")
    nodes = len(sim.machines_in_order)

    def per_node(*kinds: tuple[str, bool]) -> str:
        messages, size = (sum(counts[kind] for kind in kinds) for counts in (sim.messages, sim.message_bytes))
        return f"{messages / nodes:,.0f} messages, {size / nodes / 1000:,.1f} kB"

    return {
        "nodes": str(nodes),
        "sent by a node in the second before the loss": per_node(("steady", False), ("steady", True)),
        "gossip among that": per_node(("steady", True)),
        "gossip sent by a node during the loss and return": per_node(("loss", True)),
        "peers with which a node exchanged messages": f"{2 * len(sim.pairs) / nodes:.0f}",
        "longest write gap": f"{outcome.result.longest_write_gap_ms:.0f} ms",
        "until all shards have a primary": f"{max(sim.primary_at_us.values()) // 1000} ms",
        "until all nodes know the new primaries": f"{max(sim.known_at_us.values()) // 1000} ms",
        "CPU time of the simulator for each node": f"{cpu_s / nodes * 1000:.0f} ms",
        "the cluster's start among that": f"{(sim.started_s - began_s) / nodes * 1000:.0f} ms",
    }


def measure_idle(shards: int) -> Figures:
    """Start real nodes, and return the mean figures of a node without clients, and of its engine."""
    scenario = replace(zone_loss(shards), raft=IDLE_RAFT, states_timeouts=True)
    with TemporaryClusters() as temporary:
        directory = temporary.directory / "cluster"
        cluster = LiveCluster(scenario, directory, durability="journal", tools=FaultTools(), seed=1)
        with closing(cluster):
            cluster.up(lambda text: None)
            time.sleep(SETTLE_S)
            nodes = [psutil.Process(running.pid) for running in cluster.launcher.running().values()]
            engines = [engine for node in nodes for engine in node.children()]
            assert len(nodes) == len(engines) == 3 * shards, "every node has one engine"
            groups = {"node": nodes, "engine": engines}
            before_s = {name: cpu_time_s(group) for name, group in groups.items()}
            time.sleep(IDLE_S)
            shares = {name: (cpu_time_s(group) - before_s[name]) / IDLE_S for name, group in groups.items()}
            figures = {"nodes": str(len(nodes))}
            for name, group in groups.items():
                resident_mb = mean(process.memory_info().rss for process in group) / 1e6
                figures[name] = f"{shares[name] / len(group):.1%} of a core, {resident_mb:.0f} MB resident"
            ports = {node.peer_port for node in cluster.topology.nodes}
            sockets = [it for node in nodes for it in node.net_connections() if it.raddr]
            dialed = sum(it.raddr.port in ports for it in sockets)
            return figures | {"connections of a node to other nodes": f"{2 * dialed / len(nodes):.0f}"}


def cpu_time_s(processes: Iterable[psutil.Process]) -> float:
    """Return the total user and system time of `processes`."""
    return sum(sum(process.cpu_times()[:2]) for process in processes)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("measurement", choices=["simulate", "idle"])
    parser.add_argument("shards", type=int, nargs="*")
    parser.add_argument("--seed", type=int, default=1, help="the seed of the simulation")
    given = parser.parse_args()
    is_simulated = given.measurement == "simulate"
    for shards in given.shards or ((3, 16, 166) if is_simulated else (1, 3)):
        figures = simulate(shards, given.seed) if is_simulated else measure_idle(shards)
        print(
            f"shards: {shards}",
            *(f"  {name}: {text}" for name, text in figures.items()),
            sep="\n",
            flush=True,
        )


if __name__ == "__main__":
    main()
