"""The configuration of a simulated run. Together with the seed it determines the run completely.

A sweep draws the whole configuration from the seed (swarm testing: each run has its own mix of faults and
limits, so that rare combinations occur). Limits are sometimes tiny, such as a log segment of a few kB or a
cache of two entries, so that rarely used code paths run often.
"""

from dataclasses import asdict, dataclass, field
from typing import Literal

from azimuth.cluster import native
from azimuth.cluster.az.regions import NO_REGIONS, Regions
from azimuth.cluster.node.host import CLOCK_SKEW_MS_MAX
from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.router.host import PRIMARY_WAIT_US
from azimuth.cluster.scenario.workloads.values import ValueSizes
from azimuth.cluster.types import Az

BOOT_CLOCK_START_US_MAX = 1_000_000_000
OPERATORS_MAX = 3
SESSION_STALENESS_US = 500_000  # the bound of `zone-session` in docs/use/router.md
ForwarderCheck = Literal["abandoned", "blocking_pop", "script", "watch", "keyless", "split", "order"]
CacheCheckName = Literal["cache", "broadcast_cache"]  # a variation draws these
ZoneCheckName = Literal["expiry", "other_writer", "permission"]  # likewise
CheckName = Literal[
    ForwarderCheck, CacheCheckName, "outage", "record", "listed", "abandoned_late", ZoneCheckName
]
Interruption = Literal[
    "none", "kill", "pause", "lost_replies", "late_request", "overtaken", "abandoned", "raced"
]
NodeFiles = Literal["current", "outdated", "edited"]
FinalOperation = Literal["move", "failover"]


@dataclass(frozen=True, slots=True)
class PlannedFault:
    """A fault that is scheduled before a simulation run starts.

    Because faults are planned in advance, removing one does not change the others. `pick` is a number from 0
    to 1 that selects the target machines when the fault begins. A node name would not work, because it is not
    known in advance which node will be primary.
    """

    at_us: int  # since the workloads began
    kind: str
    pick: float  # 0 … 1
    duration_us: int
    amount: float = 0.0  # 0 … 1; the meaning depends on the kind
    phase: str = ""  # from `at_us` on, the fault waits for this phase (sim/faults/phase_faults.py)


@dataclass(frozen=True, slots=True)
class PlannedCommand:
    """The next command of a simulated operator. Its arguments are chosen when it starts."""

    operator: int
    kind: str  # in `KINDS` of sim/operators/choices.py
    pick: int  # the seed of its arguments and of the times of its interruptions
    delay_us: int = 0  # after the end of that operator's previous command
    interruption: Interruption = "none"


@dataclass(frozen=True, slots=True)
class WorkloadConfig:
    kind: str
    clients: int
    ops_per_second: float  # total over all clients
    keys: int  # per shard
    depth: int = 1  # maximum outstanding operations per client
    sizes: ValueSizes = field(default_factory=ValueSizes)
    direct_clients: int = 0  # this many of the clients do not use the run's router

    def summary(self) -> str:
        """Return the workload's clients, rate and value sizes, for display."""
        sizes = " or ".join(map(str, sorted(set(self.sizes.choices))))
        load = f"{self.clients} clients, {self.ops_per_second:g}/s"
        return f"{load}, values of {sizes} bytes" if sizes else load


@dataclass(frozen=True, slots=True)
class ReferenceLoad:
    """The sizes of what the reference clients send (sim/reference_client.py)."""

    keys: int  # per client
    commands: int  # that all clients send in the run, on average; a large pipeline may exceed this
    pipeline_commands_max: int
    repeats_max: int  # of the keys or members in a command, and of the commands in a transaction
    slow_reader_percent: float = 0.0  # share of the pipelines whose replies are read late
    slots: int = 1  # consecutive slots with keys, from the slot of each shard's tag

    @property
    def data_bytes(self) -> int:
        """An estimate of the size of one client's keys in a snapshot."""
        return 100 * self.keys + self.repeats_max * (self.commands + self.pipeline_commands_max)


@dataclass(frozen=True, slots=True)
class LoweredLimit:
    """A limit of the product that has a lower value in a run."""

    name: str  # in one of the tables of sim/limits.py
    value: int


@dataclass(frozen=True, slots=True)
class SimConfig:
    """All parameters of one run. Times are in microseconds."""

    seed: int
    shards: int = 3
    replicas: int = 2
    azs: tuple[Az, ...] = (Az("az-a"), Az("az-b"), Az("az-c"))
    regions: Regions = NO_REGIONS
    read_mode: Literal["lease", "quorum"] = "lease"
    native: bool = False  # nodes take the native path where they can
    raft: RaftConfig = field(default_factory=RaftConfig)
    unavailable_wait_us: int = 1_000_000
    stale_after_us: int = 10_000_000  # see access/staleness.py
    primaries_return_after_us: int = 1_000_000  # short, so that it overlaps with faults
    auto_replace_after_us: int = 0
    workloads: tuple[WorkloadConfig, ...] = ()
    duration_us: int = 10_000_000  # length of the phase with faults
    faults: tuple[PlannedFault, ...] = ()
    ops_max: int | None = None  # clients stop after this number of operations
    users: bool = False  # the cluster has users, and clients log in
    plain: bool = False  # a plain cluster: one shard, and followers forward commands to the leader
    router: bool = False  # the workloads' clients connect through a router
    load_balancer: bool = False  # the router's only seed leads each new connection to any running node
    misrouted_percent: float = 0.0  # share of the router's connections to a node that reach another node
    pipeline_order: Literal["total", "slot"] = "total"  # the router's option
    cross_slot: Literal["auto", "split"] = "split"  # likewise
    primary_wait_us: int = PRIMARY_WAIT_US  # likewise
    router_zone: str = ""  # likewise
    read_from: Literal["primary", "zone", "zone-session"] = "primary"  # likewise; see `reads_at_replicas`
    relays_broadcasts: bool = True  # for even seeds, some PUBLISH commands avoid the router's first shard
    forwarder_checks: tuple[CheckName, ...] = ()  # clients of sim/forwarder_checks/
    uneven_timeouts: bool = False  # the first node of each shard has a longer lease and election timeout
    command_bytes_max: int = 0  # the limit for one command; 0: the product's default
    # Network, disks and clocks
    split_percent: float = 0.0  # share of requests that arrive in pieces, and of socket calls cut short
    turn_us: int = 60  # maximum duration of an event loop turn
    delay_min_us: int = 100
    delay_max_us: int = 1_000
    region_delay_us: int = 0  # further one-way delay between nodes of different regions
    drop_percent: float = 0.0
    duplicate_percent: float = 0.0
    reorder_percent: float = 0.0
    damage_percent: float = 0.0  # share of snapshot chunks that are corrupted; they have their own checksum
    client_delay_us: int = 500
    op_timeout_us: int = 1_500_000
    restless: float = 0.0  # chance of asking a random node next, which finds a new primary early
    avoids_primary: bool = False  # clients of a plain cluster move to a follower between operations
    replica_readers: int = 0  # clients in addition to those of the workloads; one more then sends WAIT
    impatient_consumer: bool = False  # a client that disconnects in blocking pops (sim/impatient_consumer.py)
    early_reader: bool = False  # a client that reads the keys of an uncommitted MSET (sim/early_reader.py)
    racing_clients: bool = False  # clients whose commands must keep their order (sim/racing_clients.py)
    reference_load: ReferenceLoad | None = None
    bursts: int = 0  # of concurrent operations (sim/simulation.py)
    has_varied_subscribers: bool = False  # some name several channels, or read slowly
    followers: int = 0  # clients that send PSYNC (sim/psync_client.py); they need snapshots
    sync_min_us: int = 60
    sync_max_us: int = 400
    uneven_disks: bool = False  # each disk's syncs are all near one end of that range
    drift_percent: float = 0.0  # clocks run up to this much fast or slow
    silence_us: int = 0  # idle time at the end, in which expirations must still reach the replicas
    # Background work (sim/faults/background_work.py)
    resting_keys: int = 0  # in the whole cluster, written before the clients start (sim/preload.py)
    job_key_us: int = 0  # the engine's time for each key that it scans, dumps, restores or unlinks
    move_clients: bool = False  # further clients use the slots of each move (sim/move_clients.py)
    damaged_copy_percent: int = 0  # of the moves (sim/faults/damaged_copies.py)
    functions: bool = False  # the engines have the FUNCTION commands
    varies_archive: bool = False  # archived data also expire while slots move, and idle shards may defer
    # Limits
    limits: tuple[LoweredLimit, ...] = ()
    sector_bytes: int = 512  # unit of atomic disk writes
    names_in_any_order: bool = False  # a power cut may lose a directory change and keep a later one
    encrypted: bool = False  # encryption at rest
    segment_bytes: int = 256 << 10
    wal_cache_bytes: int = 1 << 20
    gather_bytes: int = 32 << 10  # size at which effects become an entry even while others are in flight
    engine_boot_us: int = 30_000
    engine_lag_us: int = 0  # delay before a replica's engine applies its feed
    engine_read_us: int = 0  # maximum delay between partial reads of feed and tap; 0: read whole at once
    snapshot_bytes: int = 0  # bytes of effects between snapshots; 0: no snapshots
    forks: bool = True  # nodes take snapshots by forking their engine, and do not only replay the log
    fork_us: int = 500  # maximum delay of a fork, and of the report of its offset
    dump_us: int = 2_000  # maximum time in which the child of a fork writes its file
    fork_fault_percent: float = 0.0  # share of forks that come late, fail or write a damaged file
    has_replay_memory: bool = True  # a node that cannot fork may start a second engine
    archive: bool = False  # the nodes archive their logs (sim/archive/); needs snapshots
    feed: bool = False  # consumers read the change feed (sim/changes/)
    chunk_bytes: int = 500  # chunk size of snapshot transfers
    restart_us: int = 200_000  # delay before the supervisor restarts a process that exited
    sources: int = 0  # the run begins with a migration from this many source shards (sim/migration/)
    first_start: bool = False  # nodes form their shards themselves, under faults (sim/faults/first_start.py)
    starts_empty: bool = False  # likewise, without faults and with history records; new shards need this
    commands: tuple[PlannedCommand, ...] = ()  # of the random operators (sim/operators/random_operators.py)
    loses_a_shard: bool = False  # after the clients' last reads, and those operators accept the loss
    node_files: NodeFiles = "current"  # the nodes' cluster.toml; an edited one gives each shard other slots
    reverts_a_shard: bool = False  # at the end, a shard starts from copies of its first disks
    outdated_node_percent: float = 0.0  # share of planned commands with a fault of outdated_nodes.py
    short_lease_percent: float = 0.0  # share of node starts with a shorter lease and heartbeat
    spare_azs: tuple[Az, ...] = ()  # AZs in which the faults may replace a member of each shard, in order
    victim: int = 0  # index of the only AZ whose disks may be corrupted or lost
    final_operations: tuple[FinalOperation, ...] = ()  # after the healing (sim/final_operations.py)
    leaves_no_doubt: bool = False  # nothing fails in this run, so no operation may end in doubt
    plot: str = ""  # name of the fault profile (sim/faults/profiles.py), for display only

    @property
    def has_extension(self) -> bool:
        """Return whether the C extension is both enabled in this configuration and built."""
        return self.native and native.core is not None

    @property
    def uses_native_path(self) -> bool:
        """Return whether the simulated nodes execute commands in the C extension, which reads only with
        leases."""
        return self.has_extension and self.read_mode == "lease"

    @property
    def reads_at_replicas(self) -> bool:
        """Return whether the router can send reads to replicas. That needs the C extension at both ends, and
        nodes with a wall clock, which they have only with snapshots."""
        has_mode = self.router and self.read_from != "primary"
        return has_mode and self.uses_native_path and self.snapshot_bytes > 0

    @property
    def staleness_us(self) -> int:
        """Return for how long the router's reads may miss a write that it has not seen."""
        if not (self.reads_at_replicas and self.read_from == "zone-session"):
            return 0
        return int(SESSION_STALENESS_US / (1 - self.drift_percent / 100))  # the router's clock may be slow

    @property
    def wall_clocks_apart_us(self) -> int:
        """Return the most by which the machines' wall clocks differ at the start, beyond what the session
        checker tolerates. They are far apart unless that checker or the tickets of logins need them close."""
        has_sessions = any(work.kind == "session" for work in self.workloads)
        needs_tickets = any(fault.kind == "change_passwords" for fault in self.faults)
        return 0 if has_sessions or needs_tickets else BOOT_CLOCK_START_US_MAX

    @property
    def clock_skew_ms_max(self) -> int:
        """The largest difference between two wall clocks that the nodes of this run accept."""
        return CLOCK_SKEW_MS_MAX + self.wall_clocks_apart_us // 1000

    def summary(self) -> dict[str, object]:
        """Return the main parameters of the run, for display."""
        kinds: dict[str, int] = {}
        for fault in self.faults:
            kinds[fault.kind] = kinds.get(fault.kind, 0) + 1
        return {
            "shards": self.shards,
            "replicas": self.replicas,
            "azs": len(self.azs),
            **(
                {"regions": f"{len(self.regions.each)}, {self.region_delay_us} us apart"}
                if self.regions
                else {}
            ),
            "read_mode": self.read_mode,
            "path": "native" if self.uses_native_path else "Python",
            "users": self.users,
            "plain": self.plain,
            **({"router": "behind a load balancer" if self.load_balancer else True} if self.router else {}),
            **({"pipeline_order": self.pipeline_order} if self.router and not self.plain else {}),
            **({"read_from": f"{self.read_from} in {self.router_zone}"} if self.reads_at_replicas else {}),
            **({"forwarder_checks": ", ".join(self.forwarder_checks)} if self.forwarder_checks else {}),
            "election_timeout_ms": f"{self.raft.election_timeout_min_ms}-{self.raft.election_timeout_max_ms}",
            "tick_ms": self.raft.tick_ms,
            "workloads": {work.kind: work.summary() for work in self.workloads},
            "network": f"{self.delay_min_us}-{self.delay_max_us} us, drops {self.drop_percent:g} %, "
            f"doubles {self.duplicate_percent:g} %, reorders {self.reorder_percent:g} %",
            "sync_us": f"{self.sync_min_us}-{self.sync_max_us}",
            **({"uneven_disks": True} if self.uneven_disks else {}),
            "encrypted": self.encrypted,
            "segment_bytes": self.segment_bytes,
            "snapshot_bytes": self.snapshot_bytes,
            **({"archive": True} if self.archive else {}),
            **({"feed": True} if self.feed else {}),
            **({"uneven_timeouts": True} if self.uneven_timeouts else {}),
            **({"reference_load": asdict(self.reference_load)} if self.reference_load else {}),
            **({"limits": {limit.name: limit.value for limit in self.limits}} if self.limits else {}),
            **({"resting_keys": self.resting_keys} if self.resting_keys else {}),
            **({"bursts": self.bursts} if self.bursts else {}),
            **({"final_operations": ", ".join(self.final_operations)} if self.final_operations else {}),
            **({"commands": ", ".join(it.kind for it in self.commands)} if self.commands else {}),
            "first_start": self.first_start,
            "drift_percent": self.drift_percent,
            "plot": self.plot,
            "faults": kinds,
        }


def is_native(seed: int) -> bool:
    """Return whether the run of `seed` uses the C extension instead of the pure Python implementation.

    Seven of eight seeds do. About an eighth of the random runs read with a quorum, which only Python
    implements, so three quarters of them execute commands in C.
    """
    return seed % 8 != 0
