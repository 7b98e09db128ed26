"""What a node reports about a migration. It contains no secrets."""

from dataclasses import dataclass
from enum import Enum
from typing import NamedTuple

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.migration.record import Position, Source, State


class MigrationRefused(AzimuthError):
    """A request to start, promote or cancel a migration was not carried out. The text says why."""


class Phase(Enum):
    CONNECTING = "connecting"  # also while the migration is not running, or this node is not the primary
    COPYING = "copying"
    REPLACING = "replacing"  # the keys, with those of a new copy that has arrived completely
    STREAMING = "streaming"


class SourceStatus(NamedTuple):
    name: str
    phase: Phase
    has_copy: bool  # a complete copy is committed
    replication_id: str
    offset: int  # committed in this shard
    copies: int  # the number of full copies that were begun
    copy_reason: str  # why the last copy was needed; "" for the first
    omissions: tuple[str, ...]  # descriptions of the data that the last copy has left out
    is_mixed: bool  # see `Position.is_mixed`
    # Only the primary knows the remaining fields.
    source_offset: int | None = None  # the highest offset that the source is known to have reached
    lag_ms: int | None = None  # the age of the oldest known write that is not committed here; 0 if none
    copied_bytes: int = 0  # of the current copy
    total_bytes: int = 0  # of the current copy; 0 if unknown
    copy_ms: int = 0  # the duration of the current copy so far
    problem: str = ""  # why the link or the engine makes no progress; the node retries

    @classmethod
    def of(cls, source: Source, committed: Position) -> SourceStatus:
        """Return the status that every member of the shard knows."""
        return cls(
            name=source.name,
            phase=Phase.CONNECTING,
            has_copy=bool(committed.replication_id),
            replication_id=committed.replication_id,
            offset=committed.offset,
            copies=committed.copies,
            copy_reason=committed.copy_reason,
            omissions=committed.omissions,
            is_mixed=committed.is_mixed,
        )


@dataclass(frozen=True, slots=True)
class MigrationStatus:
    state: State
    id: str
    url: str
    started_ms: int
    reason: str  # why the migration stopped
    is_primary: bool
    sources: tuple[SourceStatus, ...]  # those that this shard needs
