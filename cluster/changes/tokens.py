"""A feed's position in each shard, and the token from which another reader continues exactly there."""

import base64
import zlib
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Final, NamedTuple

import msgpack

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.shard.routing.slot_ownership import Ownership, Run, Since, checked_shard_id
from azimuth.cluster.shard.routing.slots import SlotRange
from azimuth.cluster.shard.snapshot.manifest import StreamPoint
from azimuth.cluster.types import SLOT_COUNT, Index, Offset, ShardId, Slot, Term

PREFIX: Final = "az1."  # the digit is the version of the format
_DECODED_BYTES_MAX: Final = 16 << 20


class Position(NamedTuple):
    """A place between two changes in a shard's log, with the state that is needed to read on."""

    point: StreamPoint  # a log entry that ends at or before `offset`
    origin_id: int
    offset: Offset
    slots_version: int  # of the last slot record that was read
    owned: Ownership  # the shard's own slots; epoch 0 stands for those that have never moved
    arriving: tuple[SlotRange, ...]  # the slots that a move is copying to the shard
    database: int
    time_ms: int


class ShardToken(NamedTuple):
    """A shard's part of a token."""

    position: Position
    # If arriving keys have expired: the position from which the log tells which ones (decoder.py).
    expiries_from: Position | None = None
    shown_expiry: bytes | None = None  # the last of those keys that the feed has shown


@dataclass(frozen=True, slots=True)
class Token:
    """The position of a whole feed. It does not depend on the feed's filter."""

    cluster_id: str
    owners: Ownership  # for each slot, the shard and epoch whose changes come next
    shards: Mapping[ShardId, ShardToken]

    def encode(self) -> str:
        shards = {
            shard: [_packed(it.position), it.expiries_from and _packed(it.expiries_from), it.shown_expiry]
            for shard, it in self.shards.items()
        }
        data = zlib.compress(msgpack.packb([self.cluster_id, self.owners.encode(), shards]), 1)
        return PREFIX + base64.urlsafe_b64encode(data).decode().rstrip("=")


def _packed(position: Position) -> list[object]:
    point, origin_id, offset, version, owned, *rest = position
    return [
        point.index,
        point.term,
        point.offset,
        point.crc,
        origin_id,
        offset,
        version,
        owned.encode(),
        *rest,
    ]


def decode_token(text: str) -> Token:
    """Decode the result of `Token.encode`. Raises ConfigError if `text` is anything else."""
    if not text.startswith(PREFIX):
        raise ConfigError("the token is not from this release's change feed; a newer one may have written it")
    try:
        decompressor = zlib.decompressobj()
        data = decompressor.decompress(
            base64.urlsafe_b64decode(text[len(PREFIX) :] + "=="), _DECODED_BYTES_MAX
        )
        if not decompressor.eof:
            raise ValueError("the checksum is missing")
        cluster_id, owners, rows = msgpack.unpackb(data)
        shards = {
            checked_shard_id(shard): ShardToken(_position(position), earlier and _position(earlier), shown)
            for shard, (position, earlier, shown) in rows.items()
        }
        return Token(str(cluster_id), _ownership(owners), shards)
    except ValueError, TypeError, AttributeError, zlib.error, msgpack.UnpackException:
        raise ConfigError(
            "the token is damaged or incomplete: give all of it, as the feed has printed it"
        ) from None


def _position(fields: list[Any]) -> Position:
    *numbers, owned, arriving, database, time_ms = fields
    index, term, start, crc, origin_id, offset, version = map(int, numbers)
    point = StreamPoint(Index(index), Term(term), Offset(start), crc)
    ranges = tuple(_slot_range(first, last) for first, last in arriving)
    return Position(
        point, origin_id, Offset(offset), version, _ownership(owned), ranges, int(database), int(time_ms)
    )


def _ownership(data: bytes) -> Ownership:
    return Ownership(
        Run(*_slot_range(first, last), Since(int(epoch), checked_shard_id(shard)))
        for first, last, epoch, shard in msgpack.unpackb(data)
    )


def _slot_range(first: int, last: int) -> SlotRange:
    if not 0 <= first <= last < SLOT_COUNT:
        raise ValueError("a slot is out of range")
    return SlotRange(Slot(first), Slot(last))
