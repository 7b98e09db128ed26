"""A temporary Azimuth cluster for benchmarks, on free ports in a temporary directory."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, UpResult
from azimuth.cluster.live.bench.errors import BenchError
from azimuth.cluster.live.bench.load import Figures, Load
from azimuth.cluster.live.bench.targets import Side, wait_until
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere
from azimuth.cluster.live.router import TemporaryRouter
from azimuth.cluster.operations.cluster_status import (
    commit_offsets,
    has_reached_offset,
    primaries_by_shard,
    primary_of,
)

NAME = "Azimuth"
PYTHON = "Azimuth, plain Python"  # the native path is not built, or is disabled
ROUND_TRIES = 5
WAKE_S = 0.5  # more than an election timeout


@dataclass(frozen=True, slots=True)
class OurCluster:
    launcher: Launcher
    admin: AdminClient
    up_result: UpResult
    at_follower: bool = False  # the load goes to a follower instead of the primary
    router: TemporaryRouter | None = None  # the load goes through it, without TLS
    users: str = ""  # as in Load

    @property
    def name(self) -> str:
        answers = self.admin.statuses(self.launcher.node_ids())
        name = NAME if any(answer.native for answer in answers.values()) else PYTHON
        if self.launcher.config.snapshots.archive_days:
            return f"{name}, archiving"
        if self.launcher.config.encryption:
            return f"{name}, encrypted"
        return f"{name}, with TLS" if self.launcher.config.tls else name

    def primary(self, shard: str = "0001") -> NodeSpec:
        """Return the shard's current primary. Raises BenchError if it has none."""
        answers = self.admin.statuses(self.launcher.node_ids())
        primary = primary_of(it for it in answers.values() if it.shard == shard)
        if primary is None:
            raise BenchError(f"shard {shard} has no primary")
        return self.launcher.node(primary.node)

    def wait_caught_up(self) -> None:
        """Wait until each shard has a primary and all other nodes have reached its commit offset."""
        nodes = self.launcher.node_ids()

        def caught_up() -> bool:
            answers = self.admin.statuses(nodes)
            goals = commit_offsets(answers.values())
            return all(has_reached_offset(answers.get(node), goals) for node in nodes)

        wait_until(caught_up, "all nodes to catch up")

    def side(self) -> Side:
        """Describe this cluster for the load generator: how to connect to it, and which processes to measure.

        CPU time is measured for the nodes and their Valkey servers. Temporary snapshot processes are not
        listed, because they may exit at any time.
        """
        nodes = [ref.pid for ref in self.launcher.running().values()]
        answers = self.admin.statuses(self.launcher.node_ids())
        engines = [answer.engine_pid for answer in answers.values() if answer.engine_pid]
        config, members = self.launcher.config, self.launcher.topology.nodes
        primary = self.primary()
        target = next(node for node in members if node.id != primary.id) if self.at_follower else primary
        tls = str(config.tls_in(self.launcher.directory) / "ca.crt") if config.tls else ""
        processes = {"nodes": nodes, "engines": engines}
        ports = [node.port for node in members]
        if self.router is None:
            return Side(self.name, target.port, processes, tls=tls, node_ports=ports, users=self.users)
        processes["router"] = [self.router.program.pid]
        ports = [] if tls else ports  # the generator would have to ask the nodes with TLS
        return Side(self.name, self.router.address[1], processes, node_ports=ports, users=self.users)

    def run(self, load: Load) -> Figures:
        """Run the load generator once against the cluster, and return the measurements.

        A run during which a primary changed is repeated, and the result's `failed_before` counts such runs.
        Raises BenchError if a run fails for any other reason, or after ROUND_TRIES changes.
        """
        for failed in range(ROUND_TRIES):
            terms = self.settled_terms()
            try:
                figures = self.side().run(load)
            except BenchError:
                if self.settled_terms() == terms:
                    raise
            else:
                if self.settled_terms() == terms:
                    return replace(figures, failed_before=failed)
        raise BenchError(f"the primary changed in {ROUND_TRIES} runs in a row; the machine may be overloaded")

    def settled_terms(self) -> dict[str, int]:
        """Wait until all nodes have caught up, and return the term of each shard's primary."""
        self.wait_caught_up()
        answers = self.admin.statuses(self.launcher.node_ids()).values()
        return {shard: primary.term for shard, primary in primaries_by_shard(answers).items()}

    def fill(self, load: Load) -> None:
        self.side().fill(load)


class PausedCluster:
    """An Azimuth cluster under benchmark that is paused (SIGSTOP) between measurements.

    Pausing keeps its idle nodes from taking CPU time while a competing system is measured.
    """

    def __init__(self, ours: OurCluster, name: str = "") -> None:
        self.name = name or ours.name
        self._ours = ours

    def run(self, load: Load) -> Figures:
        self._wake()
        try:
            return self._ours.run(load)
        finally:
            self._ours.launcher.pause(self._ours.launcher.node_ids())

    def measure[Figure](self, function: Callable[[Side], Figure]) -> Figure:
        """Return the result of a measurement that needs no load generator, once all nodes have caught up."""
        self._wake()
        try:
            self._ours.wait_caught_up()
            return function(self._ours.side())
        finally:
            self._ours.launcher.pause(self._ours.launcher.node_ids())

    def fill(self, load: Load) -> None:
        self._wake()
        self._ours.wait_caught_up()
        self._ours.fill(load)

    def _wake(self) -> None:
        """Resume the paused nodes, and sleep briefly so that the cluster can elect primaries again.

        The nodes hold elections because they received no heartbeats while they were paused.
        """
        if self._ours.launcher.resume(self._ours.launcher.node_ids()):
            time.sleep(WAKE_S)


@contextmanager
def our_cluster(
    shards: int,
    *,
    encrypted: bool = False,
    tls: bool = False,
    plain: bool = False,
    modules: tuple[str, ...] = (),
    archive_days: int = 0,
) -> Iterator[OurCluster]:
    """Start and yield a temporary cluster of `shards` shards over three AZs, with two replicas each."""
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()
        key = f"file:{temporary.directory / 'master.keys'}" if encrypted else None
        options = UpOptions(
            shards=shards, encrypt=key, tls=tls, plain=plain, modules=modules, archive_days=archive_days
        )
        result = make_anywhere(launcher, options)
        with launcher.admin() as admin:
            yield OurCluster(launcher, admin, result)
