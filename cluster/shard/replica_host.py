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
        """Notify the node that the replica's state is now `serving`. In any state but PRIMARY, the node
        closes the connections that carry client commands to the engine.

        This is also called, with the state unchanged, when the primary starts or stops draining in-flight
        commands.
        """
        ...

    def on_own_effects(self, payload: bytes) -> None:
        """Notify the node that a log entry with its own engine's writes has committed. `payload` is the
        entry's payload. This is called only on the primary."""
        ...

    def is_loading(self, node: NodeId) -> bool:
        """Return whether `node` reports that its engine is loading."""
        ...

    def lanes_busy(self) -> bool:
        """Return whether any client command or reply is in flight on the node's shared connections to the
        engine."""
        ...

    def touch(self) -> None:
        """Notify the node that Raft has output to process."""
        ...

    def maybe_hand_off(self) -> bool:
        """Try to hand control of the Raft log from Python to the C extension. Returns True if the extension
        has taken over or is about to."""
        ...

    def on_native_boundary(self, offset: Offset) -> None:
        """Notify the C extension that client replies are waiting for replication offset `offset` to commit. A
        complete command ends at that offset. This is called only while the extension manages the Raft log."""
        ...
