"""The description of an operation that has begun and not ended, as `azimuth status` shows it."""

from dataclasses import dataclass

from azimuth.cluster.types import ShardId


@dataclass(frozen=True, slots=True)
class Unfinished:
    """An operation that is still running or was interrupted. Its fields are those of `status --json`."""

    shard: ShardId
    description: str  # a clause, such as "0001-004 is taking the place of 0001-003"
    finish: str  # the command that finishes it, such as "azimuth node replace 0001-003"
    undo: str | None = None  # the command that cancels it, if that is possible
