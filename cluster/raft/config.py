"""Raft settings and their validation.

Only one constraint affects safety. A leader trusts its lease for `lease_ms` after it *sent* a round, and a
follower refuses votes for `election_timeout_min_ms` after it *received* that round, each on its own monotonic
clock (6.4.1). So the lease must be shorter than that timeout by more than two clocks can drift apart in that
time. `DRIFT_PERCENT_MAX` is this margin: real quartz differs by 0.02 %, so a fifth allows for a bad
hypervisor. The other constraints affect only liveness. For links with long round trips,
`RaftConfig.for_round_trip` derives the heartbeat, lease and election timeouts.

Members may have different settings. A leader then uses the shortest lease of all members (`LeaseTiming`), and
the caller delays a restart with a shorter election timeout (cluster/runtime/storage/timeout_marker.py).
"""

from dataclasses import dataclass
from typing import NamedTuple

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.strict_toml import Table

DRIFT_PERCENT_MAX = 20  # how much faster one node's clock may run than another's
ROUND_TRIP_MS_MAX = 400  # enough for any two places on earth; the fixed timeouts of several seconds assume it
FAILOVER_ROUND_TRIPS = 20  # added to the time for which a command waits for a primary: two elections
_PIPELINED_FROM_MS = 12  # on shorter round trips, waiting for a commit costs less than further syncs
_ENTRIES_PER_ROUND_TRIP = 6  # below the limit of 8 entries in flight, which leaves time for the syncs


class LeaseTiming(NamedTuple):
    """The longest lease and heartbeat interval that a member's election timeout allows its leader to use."""

    lease_ms: int
    heartbeat_ms: int


@dataclass(frozen=True, slots=True)
class RaftConfig:
    """A node's Raft settings. Raises ConfigError if they contradict each other."""

    election_timeout_min_ms: int = 150  # also how long leader stickiness lasts
    election_timeout_max_ms: int = 300  # also the leader's check-quorum timeout
    heartbeat_ms: int = 40
    lease_ms: int = 110
    tick_ms: int = 10  # how often the caller intends to call `tick`
    inflight_messages_max: int = 8  # unanswered AppendEntries with entries, per peer
    message_bytes_max: int = 1 << 20  # payload bytes per AppendEntries; one larger entry is still sent
    cache_bytes_max: int = 8 << 20  # recent durable entries kept in memory
    apply_bytes_max: int = (
        4 << 20
    )  # payload bytes of one Ready's `committed`; one larger entry is still delivered
    preferred: bool = False  # use the shortest election timeouts until a first leader is known
    yield_ms: int = 0  # in a new group: extra delay that leaves the first election to the preferred member
    # For journal-only members: wait an extra maximum election timeout before campaigning, unless a candidate
    # that asks for a pre-vote lacks entries that this member has.
    reluctant: bool = False
    round_trip_ms: int = 0  # the longest network round trip between two members; 0: negligible

    @classmethod
    def for_round_trip(cls, round_trip_ms: int) -> RaftConfig:
        """Return the default settings, extended for members that are up to `round_trip_ms` apart.

        A lease is renewed one heartbeat interval plus one round trip after it began, so three round trips
        leave more than one for jitter. An election needs two round trips, and gets at least four.
        """
        if not 0 <= round_trip_ms <= ROUND_TRIP_MS_MAX:
            raise ConfigError(f"raft: round_trip_ms must be between 0 and {ROUND_TRIP_MS_MAX}")
        near = cls()
        return cls(
            election_timeout_min_ms=near.election_timeout_min_ms + 4 * round_trip_ms,
            election_timeout_max_ms=near.election_timeout_max_ms + 8 * round_trip_ms,
            heartbeat_ms=near.heartbeat_ms + round_trip_ms // 2,
            lease_ms=near.lease_ms + 3 * round_trip_ms,
            round_trip_ms=round_trip_ms,
        )

    @property
    def lease_timing(self) -> LeaseTiming:
        return LeaseTiming(self.lease_ms, self.heartbeat_ms)

    @property
    def round_trip_us(self) -> int:
        return self.round_trip_ms * 1000

    @property
    def entry_interval_us(self) -> int:
        """The time after which a leader proposes another entry although earlier ones are uncommitted, or 0
        if it waits for their commit."""
        return (
            self.round_trip_us // _ENTRIES_PER_ROUND_TRIP if self.round_trip_ms >= _PIPELINED_FROM_MS else 0
        )

    def __post_init__(self) -> None:
        for name in (
            "election_timeout_min_ms",
            "heartbeat_ms",
            "lease_ms",
            "tick_ms",
            "inflight_messages_max",
            "message_bytes_max",
            "cache_bytes_max",
            "apply_bytes_max",
        ):
            if getattr(self, name) <= 0:
                raise ConfigError(f"raft: {name} must be positive")
        if self.election_timeout_max_ms <= self.election_timeout_min_ms:
            raise ConfigError("raft: election_timeout_max_ms must be above election_timeout_min_ms")
        if self.lease_ms * (100 + DRIFT_PERCENT_MAX) > self.election_timeout_min_ms * 100:
            raise ConfigError(
                f"raft: lease_ms must be {DRIFT_PERCENT_MAX} % below election_timeout_min_ms, for clock drift"
            )
        if self.heartbeat_ms + self.tick_ms >= self.lease_ms:
            raise ConfigError(
                "raft: heartbeat_ms + tick_ms must be below lease_ms, or the lease lapses each time"
            )
        renewed_ms = self.heartbeat_ms + self.tick_ms + self.round_trip_ms
        if renewed_ms >= self.lease_ms or self.election_timeout_min_ms < 2 * self.round_trip_ms:
            raise ConfigError(
                f"raft: the timeouts are too short for round_trip_ms = {self.round_trip_ms}; leave "
                "election_timeout_ms, heartbeat_ms and lease_ms out, so that they are derived from it"
            )


def read_timing(table: Table) -> RaftConfig:
    """Read the timeouts of a `[raft]` table. Missing ones are derived from `round_trip_ms`."""
    default = RaftConfig.for_round_trip(table.number("round_trip_ms", 0, ROUND_TRIP_MS_MAX, 0))
    election = table.take_list(
        "election_timeout_ms", int, [default.election_timeout_min_ms, default.election_timeout_max_ms]
    )
    if len(election) != 2:
        table.fail("must be two numbers, from and to", "election_timeout_ms")
    return RaftConfig(
        election_timeout_min_ms=election[0],
        election_timeout_max_ms=election[1],
        heartbeat_ms=table.take("heartbeat_ms", int, default.heartbeat_ms),
        lease_ms=table.take("lease_ms", int, default.lease_ms),
        round_trip_ms=default.round_trip_ms,
    )


def timing_values(raft: RaftConfig) -> dict[str, object]:
    """Return the keys and values from which `read_timing` reads the timeouts of `raft`.

    Timeouts that follow from a stated round trip are left out, so that editing `round_trip_ms` changes them.
    """
    timeouts: dict[str, object] = {
        "election_timeout_ms": [raft.election_timeout_min_ms, raft.election_timeout_max_ms],
        "heartbeat_ms": raft.heartbeat_ms,
        "lease_ms": raft.lease_ms,
    }
    if not raft.round_trip_ms:
        return timeouts
    is_derived = raft == RaftConfig.for_round_trip(raft.round_trip_ms)
    return {"round_trip_ms": raft.round_trip_ms, **({} if is_derived else timeouts)}
