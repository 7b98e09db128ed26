"""Runs `node sync` from copies of cluster.toml that are wrong, and not merely old, in a healthy cluster.

40. **A wrong file misleads no command.** No node executes a request for another cluster, and a directory
    without nodes is told which cluster has its addresses. A sync writes the addresses at which the members
    run, and keeps the edited addresses of a shard that does not answer.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.operations.topology_refresh import sync_topology, using_real_topology
from azimuth.cluster.runtime.pb.admin_pb2 import LayoutReply
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.machine.process import SimProcess
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform
from azimuth.cluster.sim.operators.process import CommandProcess
from azimuth.cluster.sim.operators.runner import Operators, ignore
from azimuth.cluster.sim.operators.transport import SimTransport
from azimuth.cluster.types import NodeId

MISLED_COMMAND: Final = "misled_command"
OTHER_HOST: Final = "127.0.0.9"


@dataclass(frozen=True, slots=True)
class WrongFile:
    topology: Topology
    has_nodes: bool = False  # its directory holds the files of nodes
    silent: Sequence[NodeSpec] = ()  # members that answer at no address, as if they were stopped
    duplicates: Sequence[NodeSpec] = ()  # processes with the ids of members, which have never joined


def files_of_other_cluster(sim: SimCluster) -> list[WrongFile]:
    """Return the files of a cluster with another id and the same addresses."""
    return [WrongFile(replace(sim.topology, cluster_id="other"), has_nodes) for has_nodes in (False, True)]


def files_with_wrong_addresses(sim: SimCluster) -> Iterator[WrongFile]:
    """Yield files in which some members of a random shard have other addresses."""
    rng, real = random.Random(f"wrong files {sim.config.seed}"), sim.topology
    shard = rng.choice([it for it in real.shards if it not in sim.first_topology.shards] or real.shards)
    first, *others = shard.nodes
    pairs = zip(others, reversed(others), strict=True)
    exchanged = [replace(it, host=to.host, port=to.port, peer_port=to.peer_port) for it, to in pairs]
    yield WrongFile(real.with_nodes(shard.id, [first, *exchanged]))
    if len(real.shards) > 1:  # otherwise no node could be found
        moved = [replace(it, host=OTHER_HOST) for it in shard.nodes]
        yield WrongFile(real.with_nodes(shard.id, moved), silent=rng.choice(((), moved)))
        if added := [it for it in moved if sim.first_topology.find(it.id) is None]:
            yield WrongFile(real.with_nodes(shard.id, moved), duplicates=added)


def check_sync(operators: Operators, file: WrongFile, wait_for: Callable[[CommandProcess], object]) -> None:
    """Run `node sync` with `file`, and report a violation if its result is wrong."""
    sim, directory = operators.sim, Directory("copy", file.topology)
    process = CommandProcess(sim, "copy `node sync`")
    platform = _Platform(sim, operators.check, directory, process)
    platform.file = file

    def command() -> None:
        with using_real_topology(platform, "node sync", ignore):
            sync_topology(platform)

    process.start(command)
    wait_for(process)
    if file.topology.cluster_id != sim.topology.cluster_id:
        is_named = f"of cluster {sim.topology.cluster_id}" in process.error
        if not process.error or not (is_named or file.has_nodes):
            _violate(sim, "does not report that another cluster has its addresses")
    elif process.error:
        _violate(sim, f"fails: {process.error}")
    elif _addresses(directory.topology.nodes) != _addresses([*sim.topology.nodes, *file.silent]):
        _violate(sim, "leaves wrong addresses in it")


def _violate(sim: SimCluster, what: str) -> None:
    sim.violate(Violation(MISLED_COMMAND, "", f"`node sync` with a wrong file {what} (40)"))


def _addresses(nodes: Sequence[NodeSpec]) -> dict[NodeId, str]:
    return {it.id: f"{it.host}:{it.peer_port}" for it in nodes if not it.joining}


class _Transport(SimTransport):
    """A transport that reaches whichever process has an address, even if that is not the intended node."""

    file: WrongFile

    def _listener(self, node: NodeId) -> SimProcess | None:
        running = {address: it for it, address in _addresses(self._sim.topology.nodes).items()}
        found = running.get(self.addresses[node])
        is_silent = found in _addresses(self.file.silent)
        return None if found is None or is_silent else self._sim.machines[found].process

    def _deliver(
        self, node: NodeId, method: str, request: object, on_reply: Callable[[object], None]
    ) -> None:
        target, cluster_id = self._listener(node), self._sim.topology.cluster_id
        if method == "Layout" and _addresses(self.file.duplicates).get(node) == self.addresses[node]:
            on_reply(LayoutReply(cluster_id=cluster_id, node=node))
        elif method == "Layout" or target is None or (cluster_id, target.id) == (self.cluster_id, node):
            super()._deliver(node, method, request, on_reply)
        else:
            on_reply(None)


class _Platform(SimPlatform):
    file: WrongFile

    def admin(self, *, allow_expired_certificate: bool = False) -> SimTransport:
        transport = _Transport(self._sim, self._check, self.process, self.topology)
        transport.file = self.file
        return transport

    def nodes_with_files(self) -> list[NodeId]:
        return super().nodes_with_files() if self.file.has_nodes else []
