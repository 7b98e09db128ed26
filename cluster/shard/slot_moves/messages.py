"""The messages between two shards during a slot move (source.py, target.py).

The source sends one request at a time and resends it until the target's current primary answers. `number`
counts the requests of a move, so that delayed requests are recognised.
"""

from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.types import ShardId, Slot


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
    closed: frozenset[ShardId] = frozenset()  # the shards to which it must never pass them on


@dataclass(frozen=True, slots=True)
class MovePiece:
    """A batch of keys that one shard copies to another during a slot move. The receiving shard answers once
    it has committed the keys."""

    items: tuple[Item, ...]


@dataclass(frozen=True, slots=True)
class MoveGiven:
    """A slot migration message that tells the target shard that it now owns the slots. The source shard sends
    it after committing the ownership change. The target replies after committing the change too."""

    ownership: bytes  # all moved slots, encoded


@dataclass(frozen=True, slots=True)
class MoveOver:
    """A message that tells the target shard that a slot migration has ended. Slots that have not been
    transferred stay with the source shard."""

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
    """A message in which the target shard of a slot migration asks the source shard whether the migration has
    ended. It is sent when the source has been silent for a while."""

    move: MoveId


@dataclass(frozen=True, slots=True)
class SlotUpdate:
    """A message that announces the owners of all migrated slots, as far as the sender knows them. It contains
    only committed ownership changes."""

    ownership: bytes


SlotMessage = MoveRequest | MoveAnswer | MoveQuestion | SlotUpdate
