"""The states of a replica (replica.py explains them), and the node around it as the replica sees it."""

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
    """What the replica asks of the node around it."""

    def call_later(self, delay_us: int, callback: Callable[[], None]) -> None: ...

    def on_serving_changed(self, serving: Serving) -> None:
        """The state changed; lanes to the engine are gone unless it went REBUILDING → REPLICA or REPLICA →
        PROMOTING."""
        ...

    def on_own_effects(self, payload: bytes) -> None:
        """An EFFECTS entry that our engine wrote as primary is committed."""
        ...

    def is_loading(self, node: NodeId) -> bool:
        """It says of itself that its engine is being filled."""
        ...

    def lanes_busy(self) -> bool:
        """Commands are on their way to the engine, or their replies back, on lanes that all clients share."""
        ...

    def touch(self) -> None:
        """Raft has something to hand out."""
        ...

    def maybe_hand_off(self) -> bool:
        """As `hand_off` of `EffectBatcher`."""
        ...

    def on_native_boundary(self, offset: Offset) -> None:
        """Whole commands end there, and the borrower that has the end of the stream has to know."""
        ...
