"""The messages between two shards during a slot move (source.py, target.py).

The source resends each request until the target's current primary answers. `number` counts the requests of a
move, so that the target can order them and recognise delayed ones.
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

from azimuth.cluster.shard.routing.slot_ownership import MoveId
from azimuth.cluster.types import ShardId, Slot

PIECES_IN_FLIGHT_MAX: Final = 12
DIGEST: Final = (b"DEBUG", b"DIGEST-VALUE")
Command = tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class MoveOffer:
    """A request that asks another shard to accept slots. That shard answers once its log records the slots as
    incoming."""

    slots: frozenset[Slot]
    closed: frozenset[ShardId] = frozenset()  # the shards to which it must never pass them on


@dataclass(frozen=True, slots=True)
class MovePiece:
    """Commands for the target's engine. The target answers once it has committed the writes."""

    writes: tuple[Command, ...] = ()
    reads: tuple[Command, ...] = ()  # they run after the writes
    memory_bytes: int = 0  # an estimate of what the writes add
    is_last: bool = False  # the source may decide after the answer


@dataclass(frozen=True, slots=True)
class MoveGiven:
    """A slot move message that tells the target shard that it now owns the slots. The source shard sends
    it after committing the ownership change. The target replies after committing the change too."""

    ownership: bytes  # all moved slots, encoded


@dataclass(frozen=True, slots=True)
class MoveOver:
    """A message that tells the target shard that a slot move has ended. Slots that have not been
    transferred stay with the source shard."""

    ownership: bytes


MoveBody = MoveOffer | MovePiece | MoveGiven | MoveOver


@dataclass(frozen=True, slots=True)
class MoveRequest:
    move: MoveId
    number: int  # starts at 1; 0 in the reply to a MoveQuestion
    body: MoveBody


@dataclass(frozen=True, slots=True)
class MoveAnswer:
    move: MoveId
    number: int
    error: str  # why the target refuses; "" on success
    replies: Sequence[Any] = ()  # to the reads of a piece
    is_temporary: bool = False  # another move may succeed despite the error


@dataclass(frozen=True, slots=True)
class MoveQuestion:
    """A message in which the target shard of a slot move asks the source shard whether the move has
    ended. It is sent when the source has been silent for a while."""

    move: MoveId


@dataclass(frozen=True, slots=True)
class SlotUpdate:
    """A message that announces the owners of all moved slots, as far as the sender knows them. It contains
    only committed ownership changes."""

    ownership: bytes


SlotMessage = MoveRequest | MoveAnswer | MoveQuestion | SlotUpdate
