"""The status of one node, as named and typed fields.

On the wire (`StatusReply` in proto/admin.proto), states are strings, and many values are entries of the map
`counters`. This module is the one place that reads them. A node of an asynchronous cluster
lacks most counters; `NodeStatus.from_reply` defines what their absence means.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass
from enum import Enum, StrEnum
from typing import Final

from azimuth.cluster.node.maintenance_claims import drained_zones
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.raft.roles import Role
from azimuth.cluster.runtime.pb.admin_pb2 import ReplicationStatus, RunningMove, StatusReply
from azimuth.cluster.types import Az, NodeId, ShardId
from azimuth.cluster.version import OLDEST_RELEASE, OLDEST_VERSION

_GRAY_FAILURES: Final = ("slow_disk", "slow_engine", "slow_links", "clock_skew_ms")
ACTIVE: Final = ("following", "stopped")  # the states in which a shard refuses writes


class ServingState(StrEnum):
    """The serving state that a node reports: a value of `shard.replica_host.Serving`, or one of two more."""

    BOOTING = "booting"
    REBUILDING = "rebuilding"
    REPLICA = "replica"
    PROMOTING = "promoting"
    PRIMARY = "primary"
    DEMOTING = "demoting"
    JOURNAL = "journal"
    RECOVERING = "recovering"  # only in an asynchronous cluster
    UNKNOWN = "unknown"  # a state of a newer release


SERVING_ROLES: Final = (ServingState.PRIMARY, ServingState.REPLICA, ServingState.JOURNAL)


@dataclass(frozen=True, slots=True)
class NodeStatus:
    """A node's answer to a status request. A field is None if the node does not report it."""

    cluster_id: str
    node: NodeId
    shard: ShardId
    az: Az
    version: str  # of Azimuth
    cluster_version: int  # cluster/version.py
    uptime_ms: int
    problems: tuple[str, ...]
    isolated_from: tuple[str, ...]

    # Serving
    serving: ServingState
    serving_us: int  # the time for which it has been in that state
    serving_after_ms: int  # from its start until it first served; 0 until then
    confirmed: bool  # it is a primary that a majority follows now
    handing_over: bool  # a planned failover to another node is in progress
    has_gray_failure: bool  # its disk, engine or links are slow, or its clock is skewed
    sessions: int
    commands: int | None
    native: bool | None  # simple commands are executed in C

    # Raft
    raft_role: Role | None
    term: int
    leader: str  # empty if unknown
    voters: tuple[NodeId, ...]
    learners: tuple[NodeId, ...]
    members: bytes  # encoded as in shard/routing/members.py; empty in an asynchronous cluster
    members_committed: bool  # that membership is committed, and is not joint
    commit_index: int
    commit_offset: int
    recovering: bool  # it has lost its disk, and may not vote yet

    # Bootstrap
    bootstrap_phase: BootstrapPhase | None
    bootstrap_lacks_seed: bool
    bootstrap_unanswered: int  # voters that it has not reached
    bootstrap_loss_accepted: bool  # this process may form its shard again, without the lost data
    loss_accepted: bool  # an operator has ever given up the shard's data
    history_id: int  # of its shard's data (shard/history.py); 0 until one is committed
    incarnation: int  # a random id of its process
    inherited_access_version: int  # of the users that it received while it had no log
    has_set_aside_log: bool  # it has a `wal.bad`

    # Engine
    applied_offset: int
    engine_version: str
    engine_platform: str  # such as "Linux x86_64"; empty without an engine
    engine_pid: int  # 0 if none runs
    engine_trouble: str  # why the engine last died; empty while it runs
    engine_deaths: int  # since the engine last ran
    engine_deaths_total: int  # since the node started
    engine_loaded_bytes: int | None  # of the snapshot that it is loading
    blocked: bool  # by a script
    has_mismatches: bool  # it is a primary, and the consistency check has found a replica that differs
    installed_modules: Mapping[str, int]
    needed_modules: Mapping[str, int]
    loaded_modules: Mapping[str, int]

    # Storage
    log_bytes: int | None
    snapshot_index: int | None
    snapshot_offset: int | None
    snapshot_bytes: int
    installing_bytes: int  # received so far, of a snapshot from a peer
    installing_total: int  # the size of that snapshot; 0 if there is no download
    load_bytes_max: int  # the largest bulk load that it accepts
    archive_enabled: bool
    archive_history_lost: bool

    # What it knows of the cluster
    slots: tuple[str, ...] | None  # of its shard, such as "0-5460"; None in an asynchronous cluster
    move: RunningMove | None  # of slots from this primary to another shard
    awaits_slots: bool  # it leads a new log that has not learned yet which slots it owns
    lacks_slots: bool  # it is a primary, and slots were moved to its shard but not to its log
    reserved_shard: ShardId | None  # the shard that is being added; only the first shard reports it
    closed_shards: tuple[ShardId, ...]  # those that are being removed, or were
    unfinished: Mapping[str, str]  # the settings of operations/unfinished.py
    writes_stopped: bool  # it confirms the stop (node/write_stop.py)
    shards_known: int
    shards_numbers_used: int  # the highest number that a shard has ever had
    access_version: int  # of the users and ACLs
    shards_lacking_functions: frozenset[str]  # or index definitions, as far as this primary knows
    users_in_engine: bool  # its engine has those users
    awaits_router_leases: bool  # a router may still use earlier users (node/router_leases.py)
    stale_after_ms: int  # for how long it accepts logins while it is cut off; 0: without a limit
    store_at_start: int | None  # see `store_checksum`
    tls_expires: int | None  # Unix time
    replication: ReplicationStatus

    counters: Mapping[str, int]  # all of them, for the tables of metrics; commands use the fields above

    @classmethod
    def from_reply(cls, reply: StatusReply) -> NodeStatus:
        """Convert the reply of a node."""
        counters = dict(reply.counters)
        return cls(
            cluster_id=reply.cluster_id,
            node=NodeId(reply.node),
            shard=ShardId(reply.shard),
            az=Az(reply.az),
            version=reply.version,
            cluster_version=counters.get("cluster_version", OLDEST_VERSION),
            uptime_ms=reply.uptime_ms,
            problems=tuple(reply.problems),
            isolated_from=tuple(reply.isolated_from),
            serving=_member_or_none(ServingState, reply.serving) or ServingState.UNKNOWN,
            serving_us=counters.get("serving_us", 0),
            serving_after_ms=counters.get("serving_after_ms", 0),
            confirmed=reply.confirmed,
            handing_over=bool(counters.get("handing_over")),
            has_gray_failure=any(counters.get(name) for name in _GRAY_FAILURES),
            sessions=counters.get("sessions", 0),
            commands=counters.get("commands"),
            native=bool(counters["native"]) if "native" in counters else None,
            raft_role=_member_or_none(Role, reply.raft_role),
            term=reply.term,
            leader=reply.leader,
            voters=tuple(map(NodeId, reply.voters)),
            learners=tuple(map(NodeId, reply.learners)),
            members=reply.members,
            members_committed=reply.members_committed,
            commit_index=reply.commit_index,
            commit_offset=reply.commit_offset,
            recovering=bool(counters.get("recovering")),
            bootstrap_phase=_member_or_none(BootstrapPhase, counters.get("bootstrap_phase")),
            bootstrap_lacks_seed=bool(counters.get("bootstrap_lacks_seed")),
            bootstrap_unanswered=counters.get("bootstrap_unanswered", 0),
            bootstrap_loss_accepted=bool(counters.get("bootstrap_loss_accepted")),
            loss_accepted=bool(counters.get("loss_accepted")),
            history_id=counters.get("history_id", 0),
            incarnation=counters.get("incarnation", 0),
            inherited_access_version=counters.get("inherited_access_version", 0),
            has_set_aside_log=bool(counters.get("has_set_aside_log")),
            applied_offset=reply.applied_offset,
            engine_version=reply.engine_version,
            engine_platform=reply.engine_platform,
            engine_pid=reply.engine_pid,
            engine_trouble=reply.engine_trouble,
            engine_deaths=reply.engine_deaths,
            engine_deaths_total=counters.get("engine_deaths", 0),
            engine_loaded_bytes=counters.get("engine_loaded_bytes"),
            has_mismatches=bool(counters.get("check_mismatches")),
            blocked=reply.blocked,
            installed_modules=dict(reply.installed_modules),
            needed_modules=dict(reply.needed_modules),
            loaded_modules=dict(reply.loaded_modules),
            log_bytes=counters.get("log_bytes"),
            snapshot_index=counters.get("snapshot_index"),
            snapshot_offset=counters.get("snapshot_offset"),
            snapshot_bytes=counters.get("snapshot_bytes", 0),
            installing_bytes=counters.get("installing_bytes", 0),
            installing_total=counters.get("installing_total", 0),
            load_bytes_max=counters.get("load_bytes_max", 0),
            archive_enabled="archive_failures" in counters,
            archive_history_lost=bool(counters.get("archive_history_lost")),
            slots=tuple(reply.slots) if reply.members else None,
            move=reply.move if reply.HasField("move") else None,
            awaits_slots=reply.shard_changes.awaits_slots,
            lacks_slots=reply.shard_changes.lacks_slots,
            reserved_shard=ShardId(reply.shard_changes.reserved) or None,
            closed_shards=tuple(map(ShardId, reply.shard_changes.closed)),
            unfinished=dict(reply.unfinished),
            writes_stopped=bool(counters.get("writes_stopped")),
            shards_known=counters.get("shards_known", 0),
            shards_numbers_used=counters.get("shards_numbers_used", 0),
            access_version=counters.get("access_version", 0),
            shards_lacking_functions=frozenset(
                name.rpartition("_")[2] for name in counters if name.startswith("lacks_functions_")
            ),
            users_in_engine=bool(counters.get("users_in_engine", 1)),
            stale_after_ms=counters.get("stale_after_ms", 0),
            awaits_router_leases=bool(counters.get("awaits_router_leases")),
            store_at_start=counters.get("store_at_start"),
            tls_expires=counters.get("tls_expires"),
            replication=reply.replication,
            counters=counters,
        )

    @property
    def is_primary(self) -> bool:
        """Whether the node reports being a primary. A deposed one may still do so, so use
        `cluster_status.primary_of` to find a shard's primary."""
        return self.serving is ServingState.PRIMARY

    @property
    def is_replica(self) -> bool:
        return self.serving is ServingState.REPLICA

    @property
    def has_failed_engine(self) -> bool:
        """Whether the node does not serve, and its engine has died since the node started."""
        return self.engine_deaths_total > 0 and not self.is_serving

    @property
    def is_serving(self) -> bool:
        """Whether the node is a primary, a replica or a journal-only member, and not between states."""
        return self.serving in SERVING_ROLES

    @property
    def is_drained(self) -> bool:
        """Whether the node knows that its zone is drained."""
        return self.az in drained_zones(self.unfinished)

    @property
    def is_leader(self) -> bool:
        return self.raft_role is Role.LEADER


def _member_or_none[E: Enum](kind: type[E], value: object) -> E | None:
    """Return the member of `kind` with `value`, or None if this release does not know the value."""
    try:
        return kind(value)
    except ValueError:
        return None


def parse_release(version: str) -> tuple[int, ...]:
    """Parse "0.8.0.dev0" into (0, 8, 0). Returns () for any other text."""
    found = re.match(r"\d+(\.\d+)*", version)
    return tuple(int(part) for part in found[0].split(".")) if found else ()


def is_supported(version: str) -> bool:
    """Return whether commands can work with a node that reports the Azimuth `version`."""
    return parse_release(version) >= parse_release(OLDEST_RELEASE)
