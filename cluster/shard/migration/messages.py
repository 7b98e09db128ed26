"""What two shards say to each other while slots move (source.py, target.py).

The source asks, one request after the other, and says each again until it is answered: the node that is the
target's primary by then answers it. `number` counts the requests of one move, so a late one is known for
what it is.
"""

from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.types import Slot


class Item(NamedTuple):
    """A key on its way."""

    key: bytes
    expires_ms: int  # since 1970; 0: never
    value: bytes  # of DUMP


@dataclass(frozen=True, slots=True)
class MoveOffer:
    """Will you take these? Answered once the target's log says that they may come."""

    slots: frozenset[Slot]


@dataclass(frozen=True, slots=True)
class MovePiece:
    """Keys of slots that the source holds back. Answered once they are committed in the target."""

    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class MoveGiven:
    """The source has committed that some slots are the target's. Answered once its own log says so, too."""

    ownership: bytes  # all moved slots, encoded


@dataclass(frozen=True, slots=True)
class MoveOver:
    """Nothing more comes. What has not been given by now stays with the source."""

    ownership: bytes


@dataclass(frozen=True, slots=True)
class MoveRequest:
    move: MoveId
    number: int  # from 1; 0: the answer to a MoveQuestion
    body: MoveOffer | MovePiece | MoveGiven | MoveOver


@dataclass(frozen=True, slots=True)
class MoveAnswer:
    move: MoveId
    number: int
    error: str  # why the target does not do it; "": it is done


@dataclass(frozen=True, slots=True)
class MoveQuestion:
    """Is this move over? From the target, which has not heard from the source for a while."""

    move: MoveId


@dataclass(frozen=True, slots=True)
class SlotUpdate:
    """Where the slots are that have moved, as the sender knows it: committed facts only."""

    ownership: bytes


SlotMessage = MoveRequest | MoveAnswer | MoveQuestion | SlotUpdate
