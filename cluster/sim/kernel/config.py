"""The configuration of a simulated run. Together with the seed it determines the run completely.

A sweep draws all of it from the seed (swarm testing: each run has its own mix of faults and limits, so that
rare combinations are tried at all). Limits are drawn tiny now and then: a log segment of a few kB, a cache
that holds two entries, so that the rare paths behind them are common.
"""

from dataclasses import dataclass, field
from typing import Literal

from azimuth.cluster import native
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.types import Az


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """One fault of a swarm, drawn before the run, so that leaving one out changes no other.

    `pick` chooses the target when it begins; it is a number, not a name, since "the primary" is known only
    then."""

    at_us: int  # since the workloads began
    kind: str
    pick: float  # 0 … 1
    duration_us: int
    amount: float = 0.0  # 0 … 1, what it means depends on the kind


@dataclass(frozen=True, slots=True)
class WorkloadConfig:
    kind: str
    clients: int
    ops_per_second: float  # of all its clients together
    keys: int  # a shard
    depth: int = 1  # operations that a client has under way at most


@dataclass(frozen=True, slots=True)
class SimConfig:
    """One run. Times in microseconds."""

    seed: int
    shards: int = 3
    replicas: int = 2
    azs: tuple[Az, ...] = (Az("az-a"), Az("az-b"), Az("az-c"))
    read_mode: Literal["lease", "quorum"] = "lease"
    native: bool = False  # nodes take the native path where they can
    raft: RaftConfig = field(default_factory=RaftConfig)
    unavailable_wait_us: int = 1_000_000
    primaries_return_after_us: int = 1_000_000  # short, so that it happens among faults
    auto_replace_after_us: int = 0
    workloads: tuple[WorkloadConfig, ...] = ()
    duration_us: int = 10_000_000  # of the phase in which faults happen
    faults: tuple[PlannedFault, ...] = ()
    ops_max: int | None = None  # stop beginning operations after so many
    users: bool = False  # the cluster has users, and clients log in
    plain: bool = False  # a plain cluster: one shard, and followers pass commands on to the leader
    command_bytes_max: int = 0  # the limit for one command; 0: the product's default
    # the machine room
    split_percent: float = 0.0  # of the requests, which a node then reads in several pieces
    turn_us: int = 60  # a turn of an event loop takes up to this
    delay_min_us: int = 100
    delay_max_us: int = 1_000
    drop_percent: float = 0.0
    duplicate_percent: float = 0.0
    reorder_percent: float = 0.0
    damage_percent: float = 0.0  # of the pieces of snapshots, which have a checksum of their own
    client_delay_us: int = 500
    op_timeout_us: int = 1_500_000
    restless: float = (
        0.0  # how often a client asks just any node next, and so finds a new primary before others
    )
    replica_readers: int = 0  # clients beside the workloads' own
    sync_min_us: int = 60
    sync_max_us: int = 400
    drift_percent: float = 0.0  # clocks run up to this much fast or slow
    silence_us: int = 0  # at the end, without client traffic: what still expires must reach the replicas
    # limits
    sector_bytes: int = 512  # what a disk writes whole or not at all
    names_in_any_order: bool = False  # a power cut may lose a change of a name and keep a later one
    encrypted: bool = False  # what is on the disks
    segment_bytes: int = 256 << 10
    wal_cache_bytes: int = 1 << 20
    gather_bytes: int = 32 << 10  # effects that make an entry although others are on their way
    engine_boot_us: int = 30_000
    engine_lag_us: int = 0  # after which a replica's engine applies what it is fed
    engine_read_us: int = 0  # its feed and its tap are read in pieces, up to so long apart; 0: whole, at once
    snapshot_bytes: int = 0  # of effects behind the last snapshot before the next is due; 0: none are made
    chunk_bytes: int = 500  # pieces in which a snapshot goes to a follower
    restart_us: int = 200_000  # after which a supervisor starts a process again that ended by itself
    first_start: bool = False  # nodes form their shards themselves, under faults (sim/faults/first_start.py)
    spare_azs: tuple[Az, ...] = ()  # where a machine stands ready to replace a node of each shard
    victim: int = 0  # which AZ's disks may rot: the others keep every datum intact
    leaves_no_doubt: bool = False  # nothing fails in this run, so every operation has a definite end
    plot: str = ""  # what this run plays on (cluster/sim/faults/profiles.py), for people

    @property
    def uses_native_path(self) -> bool:
        """Whether nodes run the C core: the configuration asks for it, and the extension is built."""
        return self.native and native.core is not None

    def summary(self) -> dict[str, object]:
        """For people: what was drawn."""
        kinds: dict[str, int] = {}
        for fault in self.faults:
            kinds[fault.kind] = kinds.get(fault.kind, 0) + 1
        return {
            "shards": self.shards,
            "replicas": self.replicas,
            "azs": len(self.azs),
            "read_mode": self.read_mode,
            "path": "native" if self.uses_native_path else "Python",
            "users": self.users,
            "plain": self.plain,
            "tick_ms": self.raft.tick_ms,
            "workloads": {
                work.kind: f"{work.clients} clients, {work.ops_per_second:g}/s" for work in self.workloads
            },
            "network": f"{self.delay_min_us}-{self.delay_max_us} us, drops {self.drop_percent:g} %, "
            f"doubles {self.duplicate_percent:g} %, reorders {self.reorder_percent:g} %",
            "sync_us": f"{self.sync_min_us}-{self.sync_max_us}",
            "encrypted": self.encrypted,
            "segment_bytes": self.segment_bytes,
            "snapshot_bytes": self.snapshot_bytes,
            "first_start": self.first_start,
            "drift_percent": self.drift_percent,
            "plot": self.plot,
            "faults": kinds,
        }


def is_native(seed: int) -> bool:
    """Every fourth seed: the Python path has far more rules, and the native one costs more time here."""
    return seed % 4 == 3
