"""The settings, peer messages and node roles of the `async` subject."""

from dataclasses import dataclass
from enum import Enum

from azimuth.cluster.shard.routing.shard_map import KnownLeader
from azimuth.cluster.sim.subjects.async_stream import Standing
from azimuth.cluster.types import ShardId


@dataclass(frozen=True, slots=True)
class AsyncConfig:
    """The failure detection and election timeouts of the comparison system that models Redis Cluster.

    The node timeout is far below Redis's default of 15 s, so that a ten-second run has failovers.
    """

    node_timeout_us: int = 500_000
    ping_us: int = 100_000
    election_delay_us: int = 50_000  # so that the others suspect the primary as well
    election_spread_us: int = 100_000
    rank_delay_us: int = 250_000  # extra delay for each replica that is further ahead
    resync_us: int = 200_000  # a replica retries a sync that is unanswered or stalled for this long
    empty_wait_us: int = 2_000_000  # after this, an empty node may lead although data may exist elsewhere


# -- messages ----------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Ping:
    epoch: int  # the highest epoch that the sender knows
    claims: tuple[KnownLeader, ...]  # (shard, config epoch, primary), as far as the sender knows
    primary: bool  # whether the sender is a primary
    standing: Standing


@dataclass(frozen=True, slots=True)
class VoteRequest:
    epoch: int
    shard: ShardId
    known: int  # config epoch of the primary that the sender wants to replace
    forced: bool  # CLUSTER FAILOVER: that primary agrees


@dataclass(frozen=True, slots=True)
class Vote:
    epoch: int


@dataclass(frozen=True, slots=True)
class Sync:
    """A replica's request for the replication stream, like PSYNC. `standing` is the replica's replication id
    and offset."""

    number: int  # echoed in the answer, so that stale answers can be ignored
    standing: Standing


@dataclass(frozen=True, slots=True)
class Effects:
    """A message with replicated commands from a primary to a replica.

    If the message answers a replica's resync request (`Sync`), `number` is the id of that request. Otherwise
    `number` is 0.
    """

    number: int
    epoch: int  # config epoch of the sender
    full: bool  # full resync: the replica must discard its data
    start: int
    units: tuple[bytes, ...]


@dataclass(frozen=True, slots=True)
class HandOver:
    """A primary's request that a replica take over, as in CLUSTER FAILOVER.

    The primary has paused its clients. The replica starts an election once it reaches the replication offset
    `end`.
    """

    epoch: int
    end: int


class Role(Enum):
    REPLICA = "replica"  # also nodes without a primary yet, and witnesses
    PROMOTING = "promoting"  # elected; the engine has not applied everything yet
    PRIMARY = "primary"
