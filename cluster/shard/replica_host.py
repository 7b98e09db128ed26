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
        """Handle a change of the serving state. The node closes its lanes to the engine unless `serving` is
        PRIMARY. Also called, with the state unchanged, when a drain starts or is called off."""
        ...

    def on_own_effects(self, payload: bytes) -> None:
        """Handle a committed EFFECTS entry that the local engine wrote as primary."""
        ...

    def is_loading(self, node: NodeId) -> bool:
        """Return whether `node` reports that its engine is loading."""
        ...

    def lanes_busy(self) -> bool:
        """Return whether commands or replies are in flight on the lanes that clients share."""
        ...

    def touch(self) -> None:
        """Notify the node that Raft has output to process."""
        ...

    def maybe_hand_off(self) -> bool:
        """Try to hand the log off to the native path. Returns True if the handoff has happened or is about
        to."""
        ...

    def on_native_boundary(self, offset: Offset) -> None:
        """Pass a command boundary to the native path, which currently owns the end of the stream."""
        ...
