"""A throw-away cluster of ours to measure: on free ports, in a temporary directory, gone afterwards."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass, replace

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, UpResult
from azimuth.cluster.live.bench.generator import BenchError, Figures, Load
from azimuth.cluster.live.bench.targets import Side, wait_until
from azimuth.cluster.live.demo import has_caught_up
from azimuth.cluster.live.harness.temporary import TemporaryClusters, make_anywhere

NAME = "Azimuth"
PYTHON = "Azimuth, plain Python"  # where the path in C was not built, or is switched off
ROUND_TRIES = 5
WAKE_S = 0.5  # more than an election timeout


@dataclass(frozen=True, slots=True)
class OurCluster:
    launcher: Launcher
    admin: AdminClient
    up_result: UpResult

    @property
    def name(self) -> str:
        answers = self.admin.statuses(self.launcher.node_ids())
        name = NAME if any(answer.counters.get("native") for answer in answers.values()) else PYTHON
        if self.launcher.config.encryption:
            return f"{name}, encrypted"
        return f"{name}, with TLS" if self.launcher.config.tls else name

    def primary(self, shard: str = "0001") -> NodeSpec:
        """The node that serves a shard's writes now. BenchError if there is none."""
        answers = self.admin.statuses(self.launcher.node_ids())
        serving = [(a.term, n) for n, a in answers.items() if a.shard == shard and a.serving == "primary"]
        if not serving:
            raise BenchError(f"shard {shard} has no primary")
        return self.launcher.node(max(serving)[1])

    def wait_caught_up(self) -> None:
        """Until each shard has a primary and all others have what it has."""
        nodes = self.launcher.node_ids()

        def caught_up() -> bool:
            answers = self.admin.statuses(nodes)
            goals = {a.shard: a.commit_offset for a in answers.values() if a.serving == "primary"}
            return all(has_caught_up(answers.get(node), goals) for node in nodes)

        wait_until(caught_up, "a node did not catch up")

    def side(self) -> Side:
        """As it runs now. An engine that makes a snapshot is left out: it may end at any moment."""
        nodes = [ref.pid for ref in self.launcher.running().values()]
        answers = self.admin.statuses(self.launcher.node_ids())
        engines = [answer.engine_pid for answer in answers.values() if answer.engine_pid]
        config, port = self.launcher.config, self.launcher.topology.nodes[0].port
        tls = str(config.tls_in(self.launcher.directory) / "ca.crt") if config.tls else ""
        return Side(self.name, port, {"nodes": nodes, "engines": engines}, tls=tls)

    def run(self, load: Load) -> Figures:
        """A round in which the primary changes is no figure and is run again, which the figures tell."""
        for failed in range(ROUND_TRIES):
            self.wait_caught_up()
            try:
                return replace(self.side().run(load), failed_before=failed)
            except BenchError as error:
                trouble = error
        raise trouble

    def fill(self, load: Load) -> None:
        self.side().fill(load)


class Resting:
    """A cluster that stands still (SIGSTOP) while it is not measured: idle nodes cost processor time, which
    a peer would lack."""

    def __init__(self, ours: OurCluster) -> None:
        self.name = ours.name
        self._ours = ours

    def run(self, load: Load) -> Figures:
        self._wake()
        try:
            return self._ours.run(load)
        finally:
            self._ours.launcher.pause(self._ours.launcher.node_ids())

    def fill(self, load: Load) -> None:
        self._wake()
        self._ours.wait_caught_up()
        self._ours.fill(load)

    def _wake(self) -> None:
        """Each node takes the others for dead at first; whatever comes of that shall be over."""
        if self._ours.launcher.resume(self._ours.launcher.node_ids()):
            time.sleep(WAKE_S)


@contextmanager
def our_cluster(shards: int, *, encrypted: bool = False, tls: bool = False) -> Iterator[OurCluster]:
    """A running cluster of `shards` shards over three AZs with two replicas each."""
    with TemporaryClusters() as temporary:
        launcher = temporary.launcher()
        key = f"file:{temporary.directory / 'master.keys'}" if encrypted else None
        result = make_anywhere(launcher, UpOptions(shards=shards, encrypt=key, tls=tls))
        with launcher.admin() as admin:
            yield OurCluster(launcher, admin, result)
