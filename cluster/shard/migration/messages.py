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
    """A request that asks another shard to accept slots. That shard answers once its log records the slots as
    incoming."""

    slots: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class MovePiece:
    """A batch of keys that one shard copies to another during a slot move. The receiving shard answers once
    it has committed the keys."""

    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class MoveGiven:
    """A notice to the shard that receives slots: the sending shard has committed the change of ownership. The
    receiver answers once its own log records the change too."""

    ownership: bytes  # all moved slots, encoded


@dataclass(frozen=True, slots=True)
class MoveOver:
    """A notice to the receiving shard that a slot move has ended. Slots whose ownership has not changed by
    now stay with the sending shard."""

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
    """A question from the shard that receives slots to the shard that sends them: has this move ended? It is
    asked when no request has arrived for a while."""

    move: MoveId


@dataclass(frozen=True, slots=True)
class SlotUpdate:
    """The committed owners of all moved slots, as far as the sender knows them."""

    ownership: bytes


SlotMessage = MoveRequest | MoveAnswer | MoveQuestion | SlotUpdate
