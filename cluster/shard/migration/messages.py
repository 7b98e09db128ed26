"""The messages between two shards during a slot move (source.py, target.py).

The source sends one request at a time and resends it until the target's current primary answers. `number`
counts the requests of a move, so that delayed requests are recognised.
"""

from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.types import Slot


class Item(NamedTuple):
    """A key that is being moved, with its expiry time and serialised value."""

    key: bytes
    expires_ms: int  # Unix time; 0 if the key does not expire
    value: bytes  # payload of DUMP


@dataclass(frozen=True, slots=True)
class MoveOffer:
    """A request to accept slots. It is answered once the target's log records them as incoming."""

    slots: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class MovePiece:
    """A batch of keys from held slots. It is answered once the target has committed the keys."""

    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class MoveGiven:
    """A notice that the source has committed slots to the target. It is answered once the target's log
    records that too."""

    ownership: bytes  # all moved slots, encoded


@dataclass(frozen=True, slots=True)
class MoveOver:
    """A notice that the move has ended. Slots that were not given by now stay with the source."""

    ownership: bytes


@dataclass(frozen=True, slots=True)
class MoveRequest:
    move: MoveId
    number: int  # starts at 1; 0 in the reply to a MoveQuestion
    body: MoveOffer | MovePiece | MoveGiven | MoveOver


@dataclass(frozen=True, slots=True)
class MoveAnswer:
    move: MoveId
    number: int
    error: str  # why the target refuses; "" on success


@dataclass(frozen=True, slots=True)
class MoveQuestion:
    """The target's question whether a move has ended, sent when the source has been silent for a while."""

    move: MoveId


@dataclass(frozen=True, slots=True)
class SlotUpdate:
    """The committed owners of all moved slots, as far as the sender knows them."""

    ownership: bytes


SlotMessage = MoveRequest | MoveAnswer | MoveQuestion | SlotUpdate
