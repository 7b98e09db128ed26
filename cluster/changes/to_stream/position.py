"""The keys of a feed's stream, and the position that is stored beside the stream."""

import json
from collections.abc import Mapping
from typing import Final, NamedTuple

from azimuth.cluster.errors import ConfigError, NewerFormat
from azimuth.cluster.types import ShardId

_VERSION: Final = 1
# Replaces a position that was deleted, so that a restarted writer does not take its start for the first one.
LOST: Final = b"lost"


def stream_key(name: str) -> str:
    return f"azimuth:changes:{{{name}}}"


def position_key(name: str) -> str:
    """Return the key of the position, which has the stream's slot."""
    return f"{stream_key(name)}:position"


class EntryId(NamedTuple):
    """The id of a stream's entry."""

    series: int  # the Unix time in milliseconds at which the feed began
    number: int  # counts the feed's entries from 1

    @classmethod
    def parse(cls, text: bytes) -> EntryId:
        return cls(*map(int, text.split(b"-")))

    def encode(self) -> bytes:
        return b"%d-%d" % self


class Position(NamedTuple):
    """The part of a feed that has been appended to its stream."""

    key_filter: str  # as options of the command line
    last_id: EntryId
    token: str
    time_ms: int  # that the slowest shard has reached at `token`
    stored_ms: int  # the Unix time at which `token` was stored
    # A batch may need several transactions, and has a token only at its end. These are the number and the
    # last place of each shard's changes after `token` that are in the stream. One number for all shards would
    # not do, because the next reader may interleave them differently.
    ahead: Mapping[ShardId, tuple[int, str]]
    open_shard: ShardId | None  # the shard of the last entry, if that does not end its atomic unit

    def encode(self) -> bytes:
        return json.dumps({"version": _VERSION, **self._asdict()}, sort_keys=True).encode()


def decode_position(key: str, value: bytes) -> Position:
    """Return the position that `key` holds. Raises ConfigError if `value` is something else."""
    try:
        fields = json.loads(value)
        if (version := fields.pop("version")) != _VERSION:
            raise NewerFormat(f"{key} has the format {version}")
        ahead = {shard: (count, place) for shard, (count, place) in fields["ahead"].items()}
        return Position(**fields | {"last_id": EntryId(*fields["last_id"]), "ahead": ahead})
    except ValueError, LookupError, TypeError, AttributeError:
        raise ConfigError(f"{key} is not a feed's position: delete it, and begin again with --from") from None
