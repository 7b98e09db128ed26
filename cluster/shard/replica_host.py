"""The serving states of a replica (explained in replica.py) and its interface to the node."""

from collections.abc import Callable
from enum import Enum
from typing import Protocol

from azimuth.cluster.types import NodeId, Offset


class Serving(Enum):
    BOOTING = "booting"
    REBUILDING = "rebuilding"
    REPLICA = "replica"
    PROMOTING = "promoting"
    PRIMARY = "primary"
    DEMOTING = "demoting"
    JOURNAL = "journal"


TRANSITIONS: dict[Serving, frozenset[Serving]] = {
    Serving.BOOTING: frozenset({Serving.REBUILDING, Serving.BOOTING}),
    Serving.REBUILDING: frozenset({Serving.REPLICA, Serving.BOOTING, Serving.REBUILDING}),
    Serving.REPLICA: frozenset({Serving.PROMOTING, Serving.BOOTING, Serving.REBUILDING}),
    Serving.PROMOTING: frozenset(
        {Serving.PRIMARY, Serving.REPLICA, Serving.REBUILDING, Serving.DEMOTING, Serving.BOOTING}
    ),
    Serving.PRIMARY: frozenset({Serving.DEMOTING, Serving.BOOTING}),
    Serving.DEMOTING: frozenset({Serving.REBUILDING, Serving.BOOTING}),
    Serving.JOURNAL: frozenset(),
}


class ReplicaHost(Protocol):
    """The services and callbacks that a replica needs from its node."""

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...

    def on_serving_changed(self, serving: Serving) -> None:
        """Notify the node that the replica's state is now `serving`. Unless that is PRIMARY, the node closes
        its command connections to the engine (lanes).

        This is also called, with the state unchanged, when the primary starts or stops holding back new
        commands (a drain).
        """
        ...

    def on_own_effects(self, payload: bytes) -> None:
        """Pass the node the payload of a committed log entry whose commands the local engine executed as
        primary."""
        ...

    def is_loading(self, node: NodeId) -> bool:
        """Return whether `node` reports that its engine is loading."""
        ...

    def lanes_busy(self) -> bool:
        """Return whether commands or replies are in flight on the connections to the engine that clients
        share (lanes)."""
        ...

    def touch(self) -> None:
        """Notify the node that Raft has output to process."""
        ...

    def maybe_hand_off(self) -> bool:
        """Try to let the C core take over managing the log from Python. Returns True if it has taken over or
        is about to."""
        ...

    def on_native_boundary(self, offset: Offset) -> None:
        """Notify the C core, while it manages the log, that a complete command ends at `offset` of the
        replication stream and that replies wait for its commit."""
        ...
