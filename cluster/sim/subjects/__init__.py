"""The interface of a subject: a system of node processes that speak RESP and can run in the simulator.

A `Subject` (sim/machine/process.py) creates one incarnation of a node. Everything else (scheduler, network,
disks, clients, workloads, faults, checkers) is the same for all subjects, so their results are comparable.

* **azimuth**: `cluster/node/`, unchanged. It loses nothing.
* **async**: a primary with asynchronous replicas and failover to the most advanced one, like ElastiCache
  without durability. It loses acknowledged writes when a primary's AZ fails.
* **pysyncobj**: the PyPI library on the simulated network, with its journal and dump on the simulated disk.
  The findings are in tests/sim/subjects/test_syncobj_findings.py.
"""

from typing import Protocol

from azimuth.cluster.sim.model.engine import ModelEngine
from azimuth.cluster.types import NodeId


class ClientTransport(Protocol):
    """A client's connection as a node sees it (`azimuth.cluster.front.session.host.Transport`)."""

    def write(self, data: bytes) -> None: ...
    def close(self) -> None: ...
    def pause_reading(self) -> None: ...
    def resume_reading(self) -> None: ...
    def abort(self) -> None: ...


class ClientSession(Protocol):
    def receive(self, data: bytes) -> None: ...


class SubjectNode(Protocol):
    """The interface of one node process of a system under test. No method blocks, and an exception ends the
    process."""

    def start(self) -> None: ...
    def on_tick(self) -> None: ...
    def on_message(self, sender: NodeId, message: object) -> None: ...
    def open_session(self, transport: ClientTransport, address: str) -> ClientSession: ...
    def close_session(self, session: ClientSession) -> None: ...

    @property
    def serves(self) -> bool:
        """Whether the node believes that it can accept writes."""
        ...

    @property
    def settled(self) -> bool:
        """Whether the node believes that it is an up-to-date primary or replica."""
        ...

    @property
    def leads(self) -> bool:
        """Whether the node believes that it is its shard's leader."""
        ...

    @property
    def established(self) -> bool:
        """Whether the node is a leader that a majority has confirmed, so that it can make progress."""
        ...

    @property
    def installing(self) -> bool:
        """Whether the node is receiving a snapshot. It cannot acknowledge log entries until the snapshot is
        installed."""
        ...

    @property
    def position(self) -> tuple[int, ...]:
        """The node's replication progress. It is equal on all nodes of an idle shard."""
        ...

    @property
    def engine(self) -> ModelEngine | None:
        """The node's engine, or None if it has none."""
        ...

    def transfer(self, to: NodeId | None = None) -> bool:
        """Start a planned failover, preferably to `to`. Returns False if that is not possible now."""
        ...
