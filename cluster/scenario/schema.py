"""The schema of scenarios: a cluster, workloads, faults and expectations as data.

One TOML file describes one `Scenario`, which runs both in the simulator and on real processes. The tables
below define the whole language. parser.py checks files against them, and the scenario reference in the docs
is generated from them.

Every runner of a scenario guarantees:

1. Time starts when every shard serves for the first time and the workloads begin.
2. A step with `at_ms` begins at that time. A step with `when` is polled once the preceding step has begun its
   last repetition, and begins `after_ms` after its condition first holds.
3. A dynamic target (`primary:0001`, `random_az`) is resolved when the step begins, and again for each
   repetition. For a shard without a primary, its leader is used, or else its first node. `same` is the most
   recently resolved dynamic target.
4. A link that two steps have cut works again when both are over. A fault is over with its last part.
5. A process that exits because its disk failed is restarted; a process that a step killed is not.
6. At `duration_ms` the workloads and all faults end: dead nodes start, links and disks are repaired, and
   clock drift stops. Then the cluster must serve, everything is read back, and the history is checked.
7. Every step reports its outcome (effects.py). If it did not begin, had no effect (`kill` of a dead node) or
   did not finish, the run is not verified, unless the step is `optional`.

All random choices (`random_az`, `minority`) come from the run's seed.

There are deliberately no expressions, variables or includes: self-contained files are easier to verify.
"""

from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from typing import Final, Literal, get_args

from azimuth.cluster.az.regions import NO_REGIONS, Regions
from azimuth.cluster.az.topology import REPLICAS_MAX, Topology, plan_topology
from azimuth.cluster.forwarder.caches.option import LostTracking
from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX, RaftConfig
from azimuth.cluster.router.host import PRIMARY_WAIT_US, CrossSlotMode, PipelineOrder, ReadFrom
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.types import Az, NodeId, ShardId

ReadMode = Literal["lease", "quorum"]
WorkloadKind = Literal[
    "register",
    "list",
    "counter",
    "chain",
    "set",
    "transaction",
    "small",
    "effects",
    "session",
    "leaderboard",
    "stream",
    "geo",
    "bank",
    "queue",
    "script",
    "message",
    "broadcast",
    "pipeline",
]
Condition = Literal[
    "serving",
    "caught_up",
    "primary_moved",
    "primaries_preferred",
    "previous_done",
    "operations_done",
    "operation_running",
    "slots_moving",
    "upgrading",
    "replicas_changing",
]
Subject = Literal["azimuth", "async", "pysyncobj"]
Direction = Literal["both", "in", "out"]
TargetKind = Literal[
    "az",
    "node",
    "all",
    "primary",
    "primary_az",
    "region",
    "primary_region",
    "replica",
    "minority",
    "majority",
    "random_az",
    "random_node",
    "each_az",
    "shard",
    "router",
    "same",
]
Action = Literal[
    "kill",
    "power_cut",
    "start",
    "restart",
    "pause",
    "resume",
    "isolate",
    "cut",
    "slow",
    "lossy",
    "heal",
    "disk_full",
    "disk_stall",
    "disk_slow",
    "disk_heal",
    "lose_disk",
    "corrupt",
    "clock_jump",
    "clock_drift",
    "engine_kill",
    "engine_hang",
    "engine_slow",
    "transfer",
    "empty",
    "drain",
    "upgrade",
    "replicas",
    "add_shard",
    "remove_shard",
    "rebalance",
    "move_slots",
    "replace",
    "interrupt",
]

DURATION_MS_MAX: Final = 600_000
CLIENTS_MAX: Final = 64  # per workload
OPS_PER_SECOND_MAX: Final = 10_000
KEYS_MAX: Final = 10_000
PRELOAD_KEYS_MAX: Final = 1_000_000
VALUE_BYTES_MAX: Final = 4 << 20
TRANSACTION_VALUE_BYTES_MAX: Final = 1_500_000  # four such values fit into the size limit of a transaction
WRITTEN_BYTES_MAX: Final = 1 << 30  # per workload, if every operation wrote a value
KEY_BYTES_MAX: Final = 64 << 20  # likewise, per key of a workload that appends values and reads them all
REPEAT_MAX: Final = 1_000
SMALL_CLIENTS_MAX: Final = 8  # these two bound the search time of the `small` checker
SMALL_OPS_PER_KEY_MAX: Final = 100
PRIMARY_WAIT_MS_MAX: Final = 60_000
SETUP_KEYS: Final = ("plain", "tls", "users")  # the keys of `[cluster]` that are stored in `Setup`
_BASE_PORT: Final = 7001
# A target can select its shard with these instead of an id.
APP: Final = "app"  # the shard that the user's program uses most
KEY_PREFIX: Final = "key="  # the shard that owns the key that follows
ROUTER: Final = NodeId("router")  # stands for the router among the nodes of a step


# -- the contents of a file --


@dataclass(frozen=True, slots=True)
class ClusterPart:
    """The `[cluster]` table: the shape of the cluster."""

    shards: int = 3
    replicas: int = 2  # per shard, besides the primary; journal-only nodes make the voter count odd
    azs: tuple[Az, ...] = (Az("az-a"), Az("az-b"), Az("az-c"))
    read_mode: ReadMode = "lease"
    regions: Regions = NO_REGIONS  # with the key `preferred_region`
    round_trip_ms: int = 0  # messages between regions are really delayed by half of this
    primaries_return_after_s: int | None = None  # None: the runner's default

    def topology(self) -> Topology:
        """Return the layout that `azimuth up` would create. Raises ConfigError if none is possible."""
        return plan_topology(
            name="scenario",
            cluster_id="scenario",
            shards=self.shards,
            replicas=self.replicas,
            azs=self.azs,
            host="127.0.0.1",
            base_port=_BASE_PORT,
            regions=self.regions,
        )


@dataclass(frozen=True, slots=True)
class RouterPart:
    """The `[router]` table: the options of the router through which the clients connect."""

    pipeline_order: PipelineOrder = PipelineOrder.TOTAL
    cross_slot: CrossSlotMode = CrossSlotMode.AUTO
    primary_wait_ms: int = PRIMARY_WAIT_US // 1000
    lost_tracking: LostTracking = "invalidate"
    zone: Az | None = None
    read_from: ReadFrom = ReadFrom.PRIMARY

    def arguments(self) -> list[str]:
        """Return these options as arguments of `azimuth router`."""
        values = {it.name.replace("_", "-"): getattr(self, it.name) for it in fields(self)}
        return [f"--{name}={value}" for name, value in values.items() if value is not None]

    @property
    def client_timeout_ms(self) -> int:
        """The timeout of the workloads' clients, which must not give up before the router does."""
        return self.primary_wait_ms + 1_000


@dataclass(frozen=True, slots=True)
class SizeOverride:
    """The values of `--shards` and `--replicas`, which replace those of a file. None keeps the file's."""

    shards: int | None = None
    replicas: int | None = None

    def arguments(self) -> list[str]:
        """Return the command line options that select this size."""
        given = {"--shards": self.shards, "--replicas": self.replicas}
        return [word for name, count in given.items() if count is not None for word in (name, str(count))]


NO_OVERRIDE: Final = SizeOverride()


@dataclass(frozen=True, slots=True)
class WorkloadPart:
    """One `[[workloads]]` table of a scenario file: a kind of client load, with its number of clients, rate,
    keys and value sizes."""

    kind: WorkloadKind
    clients: int
    ops_per_second: int  # total over all clients
    keys: int
    value_bytes: tuple[int, ...] = ()  # each write draws one of these sizes; empty: short values


@dataclass(frozen=True, slots=True)
class Trigger:
    """The trigger of a scenario step: either a time (`at_ms`) or a condition (`when`). The other is None."""

    at_ms: int | None = None
    when: Condition | None = None
    after_ms: int = 0  # how long after the condition first held; 0 with at_ms

    def __str__(self) -> str:
        if self.when is None:
            return f"{self.at_ms} ms"
        return f"{self.when} + {self.after_ms} ms" if self.after_ms else self.when


@dataclass(frozen=True, slots=True)
class Target:
    """The nodes on which a scenario step acts, such as a zone or a shard's primary.

    `name` identifies the zone, region, node or shard. It is empty for kinds that need none, such as `all`,
    and if `selector` identifies the shard.
    """

    kind: TargetKind
    name: str = ""
    selector: str = ""  # APP, or KEY_PREFIX and a key

    def shard_in(self, topology: Topology, app_shard: ShardId | None = None) -> ShardId:
        """Return the shard that the target names or selects. APP selects `app_shard`, or the first shard if
        that is None."""
        if self.selector == APP:
            return app_shard or topology.shards[0].id
        if self.selector:
            return topology.shard_of_slot(key_slot(self.selector.removeprefix(KEY_PREFIX).encode())).id
        return ShardId(self.name)

    def __str__(self) -> str:
        """Return the target as it is written in a file."""
        if self.kind in ("az", "node"):
            return self.name
        name = self.name or self.selector
        return f"{self.kind}:{name}" if name else self.kind


@dataclass(frozen=True, slots=True)
class Options:
    """The options of an action. Options that the action does not take keep their defaults."""

    lose_unsynced: bool = False  # kill; always True for power_cut
    direction: Direction = "both"  # isolate: "in" means that the target receives nothing
    clients: bool = False  # isolate: also cut off from clients
    silent: bool = False  # kill, power_cut, isolate: the user's program gets neither replies nor resets
    link_from: Target | None = None  # cut: the senders (key `from`); required
    link_to: Target | None = None  # cut: the receivers (key `to`); required
    delay_ms: int = 0  # slow: extra one-way delay; disk_slow: extra time of a sync; engine_slow: one stall
    drop_percent: int = 0  # lossy
    duplicate_percent: int = 0  # lossy
    stall_ms: int = 0  # disk_stall: how long fsync blocks
    jump_ms: int = 0  # clock_jump: ahead; negative: only the wall clock, back
    percent: int = 0  # clock_drift: how much faster than true time; negative: slower
    down_ms: int = 0  # restart: from kill to start
    count: int = 0  # replicas
    slots: str = ""  # move_slots: numbers and ranges, separated by spaces


@dataclass(frozen=True, slots=True)
class Step:
    """One `[[steps]]` table of a scenario file: a fault or operator action, with its trigger and its
    target."""

    line: int  # line of its [[steps]] header
    trigger: Trigger
    action: Action
    target: Target | None  # None for cut (see its options) and for healing every link
    options: Options = Options()
    for_ms: int | None = None  # each repetition is undone after this time; None: never
    repeat: int = 1  # total repetitions; 1 for each_az, which runs once per AZ
    every_ms: int = 0  # interval between repetitions or AZs; otherwise 0
    optional: bool = False  # the run may hold even if this step does nothing

    @property
    def targets(self) -> list[Target]:
        """The step's target, or the two ends of a `cut`."""
        return [it for it in (self.target, self.options.link_from, self.options.link_to) if it is not None]

    @property
    def is_on_router(self) -> bool:
        return self.target == Target("router")

    @property
    def lasts_ms(self) -> int:
        """The duration of one repetition, or 0 if it does not end by itself."""
        return self.options.down_ms or self.options.stall_ms or self.for_ms or 0


@dataclass(frozen=True, slots=True)
class SubjectExpect:
    """The minimum numbers of lost writes and stale reads that a scenario must cause in a comparison system.

    They prove that the scenario's faults are harmful. The scenario file sets them in `[expect.async]` or
    `[expect.pysyncobj]`.
    """

    subject: Subject
    lost_min: int = 0
    stale_reads_min: int = 0


@dataclass(frozen=True, slots=True)
class Expect:
    """The `[expect]` table: the conditions that Azimuth must meet at the end."""

    lost: int = 0  # maximum number of missing acknowledged writes
    stale_reads: int = 0  # at most
    linearizable: bool = True  # no checker finds anything
    replicas_agree: bool = True  # equal digests at equal offsets
    acked_min: int = 1  # minimum operations acknowledged from the first fault to the end
    serves: bool = True  # after the faults every shard serves
    unavailable_ms_max: int | None = None  # longest time in which a shard answered no waiting client
    in_doubt_max: int | None = None  # operations with an unknown outcome
    minority_acked_max: int | None = None  # replies of an isolated minority after its leases expired
    subjects: tuple[SubjectExpect, ...] = ()
    check_loss: bool = True  # False: the run needs no evidence about lost writes, and claims none
    write_gap_ms_max: int | None = None
    latency_p99_ms_max: int | None = None
    failovers_max: int | None = None  # changes of primary, over all shards
    ops_per_second_min: int | None = None  # while a fault is active
    throughput_recovery_ms_max: int | None = None  # from the first fault until it is back at 80 %
    failovers_min: int | None = None  # with fewer, the run is not verified
    check_faults: bool = True  # False: a run without steps can hold
    # Limits on the user's program. A run without one cannot verify them.
    app_pause_ms_max: int | None = None
    app_errors_max: int | None = None
    app_failovers_min: int | None = None
    app_failovers_max: int | None = None

    def of(self, subject: Subject) -> SubjectExpect | None:
        """Return the scenario's expectations for the comparison system `subject`, or None if it has none."""
        return next((each for each in self.subjects if each.subject == subject), None)


@dataclass(frozen=True, slots=True)
class Scenario:
    """A validated scenario file: every name in it exists, and its parts are consistent."""

    name: str  # file name without .toml
    title: str
    story: str
    duration_ms: int  # of workloads and faults; then everything is healed and checked
    cluster: ClusterPart = ClusterPart()
    raft: RaftConfig = field(default_factory=RaftConfig)
    workloads: tuple[WorkloadPart, ...] = ()
    steps: tuple[Step, ...] = ()
    expect: Expect = Expect()
    subjects: tuple[Subject, ...] = ("azimuth",)
    setup: Setup = field(default_factory=Setup)  # a file sets only `plain`, `tls` and `users`
    router: RouterPart | None = None
    states_timeouts: bool = False  # `[raft]` or --no-scaling forbids a live run to scale `raft`
    size_override: SizeOverride = NO_OVERRIDE  # `cluster` already includes it
    preload_keys: int = 0  # loaded before the workloads begin, and compared at the end

    @property
    def client_features(self) -> list[str]:
        """The names of the features that change how clients connect. Only Azimuth has them."""
        names = [name for name in SETUP_KEYS if getattr(self.setup, name)]
        return names if self.router is None else [*names, "router"]

    @property
    def azimuth_features(self) -> list[str]:
        """The names of the features with which no other subject can run."""
        return [*self.client_features, *(["preload_keys"] if self.preload_keys else [])]


# -- targets, conditions, actions and workloads --


@dataclass(frozen=True, slots=True)
class TargetSpec:
    form: str  # spelling in a file
    text: str
    found: bool = False  # resolved when the step begins; `same` can refer to it


TARGETS: Final[Mapping[TargetKind, TargetSpec]] = {
    "az": TargetSpec("az-a", "all nodes of this AZ"),
    "node": TargetSpec("0001-002", "this node"),
    "all": TargetSpec("all", "all nodes"),
    "primary": TargetSpec("primary:0001", "the node that is primary of this shard now", found=True),
    "primary_az": TargetSpec(
        "primary_az:0001", "all nodes of the AZ in which the primary of this shard is now", found=True
    ),
    "region": TargetSpec("region:east", "all nodes of this region"),
    "primary_region": TargetSpec(
        "primary_region:0001", "all nodes of the region in which the primary of this shard is now", found=True
    ),
    "replica": TargetSpec(
        "replica:0001", "a node with an engine of this shard that is not its primary", found=True
    ),
    "minority": TargetSpec(
        "minority",
        "the largest number of AZs (or regions, if any) that is less than half, chosen at random",
        found=True,
    ),
    "majority": TargetSpec(
        "majority",
        "the smallest number of AZs (or regions, if any) that is more than half, chosen at random",
        found=True,
    ),
    "random_az": TargetSpec("random_az", "one AZ, drawn", found=True),
    "random_node": TargetSpec("random_node", "one node, drawn", found=True),
    "each_az": TargetSpec("each_az", "one AZ after another, in the cluster's order, `every_ms` apart"),
    "shard": TargetSpec("shard:0001", "this shard as a whole"),
    "router": TargetSpec("router", "the router; it implies a `[router]` table"),
    "same": TargetSpec("same", "the last target that was chosen at run time"),
}
NODES: Final[frozenset[TargetKind]] = frozenset(TARGETS) - {"shard", "router"}
PROCESSES: Final[frozenset[TargetKind]] = NODES | {"router"}
APP_ZONE: Final = Target("primary_az", selector=APP)  # a fault there must reach all shards of the program
REGION_TARGETS: Final[frozenset[TargetKind]] = frozenset({"region", "primary_region"})
ENDS: Final = NODES - {"all", "each_az"}  # valid ends of a one-way cut

CONDITIONS: Final[Mapping[Condition, str]] = {
    "serving": "every shard has a primary that serves",
    "caught_up": "every node that runs and is not paused has applied everything that is committed",
    "primary_moved": "every shard that has lost its primary to a step above has another one that serves",
    "primaries_preferred": "every shard has a primary that serves in the preferred region; for subjects "
    "other than Azimuth, anywhere",
    "previous_done": "the step above is over: all its repetitions have begun, and its `for_ms` has passed",
    "operations_done": "no `transfer` or operation is still running",
    "operation_running": "the nearest operation above is under way",
    "slots_moving": "the nearest step above that moves slots has begun a move, and has not finished",
    "upgrading": "the nearest `upgrade` step above has started on its first node, and has not finished",
    "replicas_changing": "the nearest `replicas` step above has begun, and has not finished",
}
MOVES_SLOTS: Final[tuple[Action, ...]] = ("empty", "rebalance", "move_slots")
NEEDS_SHARDS: Final[tuple[Action, ...]] = (
    *MOVES_SLOTS,
    "add_shard",
    "remove_shard",
)  # not in a plain cluster
CHANGES_NODES: Final[tuple[Action, ...]] = ("replicas", "add_shard", "remove_shard", "replace")
# The actions that run an operator's command (operations.py).
OPERATIONS: Final[tuple[Action, ...]] = (*MOVES_SLOTS, *CHANGES_NODES, "drain", "upgrade")
OPERATOR_ACTIONS: Final[tuple[Action, ...]] = (*OPERATIONS, "interrupt")
# The conditions that hold while an operation runs. They must still hold when their step begins.
WHILE_RUNNING: Final[Mapping[Condition, tuple[Action, ...]]] = {
    "operation_running": OPERATIONS,
    "slots_moving": MOVES_SLOTS,
    "upgrading": ("upgrade",),
    "replicas_changing": ("replicas",),
}


@dataclass(frozen=True, slots=True)
class OptionSpec:
    """An option of an action. It is required if `default` is None."""

    kind: type[int] | type[bool] | type[str] | type[Target]
    text: str
    default: int | bool | str | None = None
    least: int = 0  # bounds of an int
    most: int = 0
    words: tuple[str, ...] = ()  # allowed values of a str; without any, it names slots
    needs_netns: bool = False  # on real processes, a non-default value needs network namespaces
    attribute: str = ""  # field of `Options`, if it differs from the key


@dataclass(frozen=True, slots=True)
class ActionSpec:
    """The declaration of an action. The parser, the step runner, the report and the reference derive their
    rules from it."""

    text: str
    targets: frozenset[TargetKind]
    undo: str | None = None  # what happens when for_ms ends; None: for_ms is not allowed
    options: Mapping[str, OptionSpec] = field(default_factory=dict)
    target_required: bool = True
    impact: Literal["dead", "paused", "isolated", "impaired"] | None = None  # its nodes' state in the report
    repaired_by: Action | None = None  # the action of a later step that ends it
    instant: bool = False  # it has no duration; repairing actions never have one
    persistent: bool = False  # it outlasts a restart, and has an effect once one of its nodes runs
    disturbs_primary: bool = False  # a shard whose primary it targets counts as having lost that primary
    needs_engine: bool = False  # it is refused for journal-only nodes


def _ms(text: str, default: int | None = None, most: int = 60_000) -> OptionSpec:
    return OptionSpec(int, text, default, least=1, most=most)


_SILENT: Final = OptionSpec(bool, "the user's program gets neither replies nor resets from them", False)

# On real processes (cluster/live), actions use signals, the admin service, a TCP proxy for links, and a shim
# in the node's process for file and clock calls.
ACTIONS: Final[Mapping[Action, ActionSpec]] = {
    "kill": ActionSpec(
        "SIGKILL nodes with their engines, all at once",
        PROCESSES,
        undo="start",
        options={
            "lose_unsynced": OptionSpec(bool, "bytes not yet fsynced are lost, too", False),
            "silent": _SILENT,
        },
        impact="dead",
        repaired_by="start",
        disturbs_primary=True,
    ),
    "power_cut": ActionSpec(
        "`kill` with `lose_unsynced`",
        NODES,
        undo="start",
        options={"silent": _SILENT},
        impact="dead",
        repaired_by="start",
        disturbs_primary=True,
    ),
    "start": ActionSpec("start dead nodes on their old disks", PROCESSES),
    "restart": ActionSpec(
        "`kill`, and `start` after `down_ms`",
        PROCESSES,
        options={"down_ms": _ms("how long the nodes stay down", 500)},
        impact="dead",
        disturbs_primary=True,
    ),
    "pause": ActionSpec(
        "SIGSTOP: the nodes freeze with all connections open",
        NODES,
        undo="resume",
        impact="paused",
        repaired_by="resume",
        disturbs_primary=True,
    ),
    "resume": ActionSpec("SIGCONT what is paused", NODES),
    "isolate": ActionSpec(
        "cut all links between the target and the other nodes",
        NODES - {"all"},
        undo="repair these links",
        options={
            "direction": OptionSpec(
                str,
                'as the target sees it: `"in"`, it receives nothing; `"out"`, its messages are lost',
                "both",
                words=get_args(Direction),
            ),
            "clients": OptionSpec(bool, "clients do not reach it either", False, needs_netns=True),
            "silent": _SILENT,
        },
        impact="isolated",
        repaired_by="heal",
        persistent=True,
        disturbs_primary=True,
    ),
    "cut": ActionSpec(
        "drop all messages `from` some nodes `to` others; the opposite direction still works",
        frozenset(),
        undo="repair these links",
        options={
            "from": OptionSpec(Target, "whose messages are lost", attribute="link_from"),
            "to": OptionSpec(Target, "the receivers", attribute="link_to"),
        },
        target_required=False,
        impact="isolated",
        repaired_by="heal",
        persistent=True,
    ),
    "slow": ActionSpec(
        "delay every message between nodes that leaves or reaches the target",
        NODES,
        undo="full speed again",
        options={"delay_ms": _ms("the extra delay in each direction")},
        impact="impaired",
        repaired_by="heal",
        persistent=True,
    ),
    "lossy": ActionSpec(
        "lose or duplicate some of the messages between nodes that leave or reach the target",
        NODES,
        undo="repair these links",
        options={
            "drop_percent": OptionSpec(int, "how many are lost", 0, least=0, most=100),
            "duplicate_percent": OptionSpec(int, "how many arrive twice", 0, least=0, most=100),
        },
        impact="impaired",
        repaired_by="heal",
        persistent=True,
    ),
    "heal": ActionSpec(
        "end `isolate`, `cut`, `slow` and `lossy`: on every link, or on those of the target",
        NODES,
        target_required=False,
    ),
    "disk_full": ActionSpec(
        "nothing more fits on the disk (ENOSPC)",
        NODES,
        undo="disk_heal",
        impact="impaired",
        repaired_by="disk_heal",
        persistent=True,
    ),
    "disk_stall": ActionSpec(
        "the disk stalls: no fsync returns during this time",
        NODES,
        options={"stall_ms": _ms("for how long")},
        impact="impaired",
        repaired_by="disk_heal",
        persistent=True,
        disturbs_primary=True,
    ),
    "disk_slow": ActionSpec(
        "every fsync takes longer",
        NODES,
        undo="full speed again",
        options={"delay_ms": _ms("the extra time of each", most=10_000)},
        impact="impaired",
        repaired_by="disk_heal",
        persistent=True,
    ),
    "disk_heal": ActionSpec("end `disk_full` and `disk_slow`, and end `disk_stall` early", NODES),
    "lose_disk": ActionSpec(
        "`kill`, and the nodes' disks are replaced by empty ones. Keep it to a minority of each shard",
        NODES - {"all", "majority"},
        undo="start",
        impact="dead",
        repaired_by="start",
        disturbs_primary=True,
    ),
    "corrupt": ActionSpec(
        "`kill`, and a bit flips in synced data of each node's log. Keep it to a minority of each shard",
        NODES - {"all", "majority"},
        undo="start",
        impact="dead",
        repaired_by="start",
        disturbs_primary=True,
    ),
    "clock_jump": ActionSpec(
        "the clocks jump ahead, or the wall clock steps back",
        NODES,
        options={"jump_ms": OptionSpec(int, "how far, negative: back", least=-3_600_000, most=3_600_000)},
        instant=True,
    ),
    "clock_drift": ActionSpec(
        "the clock runs faster or slower from now on",
        NODES,
        undo="true time again",
        options={
            "percent": OptionSpec(
                int,
                f"how much faster than true time, negative: slower; "
                f"any two clocks of a file at most {DRIFT_PERCENT_MAX} % apart",
                least=-DRIFT_PERCENT_MAX,
                most=DRIFT_PERCENT_MAX,
            )
        },
        impact="impaired",
        persistent=True,
    ),
    "engine_kill": ActionSpec(
        "SIGKILL only the engine; its node rebuilds it",
        NODES,
        instant=True,
        disturbs_primary=True,
        needs_engine=True,
    ),
    "engine_hang": ActionSpec(
        "the engine stops answering",
        NODES,
        undo="resume the engine",
        impact="impaired",
        disturbs_primary=True,
        needs_engine=True,
    ),
    "engine_slow": ActionSpec(
        "the engine stalls again and again",
        NODES,
        undo="full speed again",
        options={"delay_ms": _ms("how long one stall lasts at most", most=5_000)},
        impact="impaired",
        persistent=True,
        needs_engine=True,
    ),
    "transfer": ActionSpec(
        "planned failover: the primary hands the shard to a replica", frozenset({"shard"}), instant=True
    ),
    "empty": ActionSpec(
        "scale in: all slots of the shard move to the others",
        frozenset({"shard"}),
        undo="scale out: they come back",
    ),
    "drain": ActionSpec(
        "maintenance: primaries leave the zone, then its nodes stop",
        frozenset({"az", "random_az", "each_az", "primary_az"}),
        undo="its nodes start, and it gets its share of primaries",
        impact="dead",
        disturbs_primary=True,
    ),
    "upgrade": ActionSpec(
        "restart one node at a time, primaries last; in the simulator with a newer engine",
        frozenset({"all"}),
    ),
    "replicas": ActionSpec(
        "replicas are added to the shard, or removed, until it has `count`",
        frozenset({"shard"}),
        options={"count": OptionSpec(int, "the new number of replicas", least=0, most=REPLICAS_MAX)},
    ),
    "add_shard": ActionSpec("add a shard with the next id and no slots", frozenset(), target_required=False),
    "remove_shard": ActionSpec("remove the shard, once `empty` has moved its slots", frozenset({"shard"})),
    "rebalance": ActionSpec("give all shards equally many slots", frozenset(), target_required=False),
    "move_slots": ActionSpec(
        "move slots to the shard",
        frozenset({"shard"}),
        options={"slots": OptionSpec(str, 'such as `"42 100-199"`')},
    ),
    "replace": ActionSpec("replace each node with a new one, even if it is dead", NODES),
    "interrupt": ActionSpec(
        "kill the commands of all running operations; needs `for_ms`",
        frozenset(),
        undo="they are run again",
        target_required=False,
    ),
}

WORKLOADS: Final[Mapping[WorkloadKind, str]] = {
    "register": "`SET` with values that are written once, and `GET`",
    "list": "`RPUSH` and `LRANGE`",
    "counter": "`INCR` and `GET`",
    "chain": "`SET k v GET`: each write tells what it replaced",
    "set": "`SADD` and `SMEMBERS`",
    "transaction": "`MULTI` of `RPUSH` and `LRANGE` on two to four keys",
    "small": "`SET`, `GET`, `SETNX` and `DEL` of few values, judged by search: "
    f"at most {SMALL_CLIENTS_MAX} clients and {SMALL_OPS_PER_KEY_MAX} operations a key",
    "effects": "hashes, sorted sets, streams, expiry, scripts: only the replicas' digests judge it",
    "session": "`SET` with `PX`, and `GET`: shown until its time is over, and not after it",
    "leaderboard": "`ZINCRBY`, `ZSCORE`, and `ZRANGE` with all scores, of five players a board",
    "stream": "`XADD` with `*`, `XRANGE` of everything, `XREVRANGE` of the newest",
    "geo": "`GEOADD`, `GEOSEARCH` with all places, `GEOPOS`",
    "bank": "`MULTI` of `DECRBY`, `INCRBY` and a ledger's `RPUSH`, and audits of all accounts; "
    "`keys` are the accounts",
    "queue": "`RPUSH`, and workers that wait with `BLPOP`: each job goes to one of them",
    "script": "a script that does two things or none, and `LRANGE`",
    "message": "`SPUBLISH`, and subscribers that listen for a while: no message twice, and none in the wrong "
    "order",
    "broadcast": "`PUBLISH`, and subscribers of any shard: no message twice",
    "pipeline": "`RPUSH`, transactions and `WATCH`, sent together: nothing that was refused is executed",
}


def times_of(step: Step, cluster: ClusterPart) -> int:
    """Return how many times a step runs in total."""
    each_az = step.target is not None and step.target.kind == "each_az"
    return len(cluster.azs) if each_az else step.repeat
