"""Raft settings and their validation.

Only one constraint affects safety. A leader trusts its lease for `lease_ms` after it *sent* a round, and a
follower refuses votes for `election_timeout_min_ms` after it *received* that round, each on its own monotonic
clock (6.4.1). So the lease must be shorter than that timeout by more than two clocks can drift apart in that
time. `DRIFT_PERCENT_MAX` is this margin: real quartz differs by 0.02 %, so a fifth allows for a bad
hypervisor. The other constraints affect only liveness. For links with long round trips, raise the heartbeat,
lease and election timeouts together.
"""

from dataclasses import dataclass

from azimuth.cluster.errors import ConfigError

DRIFT_PERCENT_MAX = 20  # how much faster one node's clock may run than another's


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
