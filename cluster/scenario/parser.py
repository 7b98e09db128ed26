"""The strict parser for scenario files. It returns a consistent `Scenario` or raises a one-line error.

Everything that can be known before a run is checked here, so the runners need no checks of their own: unknown
names, options that an action does not take, triggers that cannot fire, steps that would begin after the end,
and more clock drift than leases tolerate.

The tables in schema.py define the values of each key. This module checks the rules between keys. It does no
I/O: the caller reads the file.
"""

import re
from collections.abc import Sequence
from dataclasses import fields, replace
from typing import Final, get_args

from azimuth.cluster.az.regions import default_replicas, read_regions
from azimuth.cluster.az.topology import (
    NODE_ID_PATTERN,
    REPLICAS_MAX,
    SHARDS_MAX,
    NodeSpec,
    Topology,
    check_placement,
)
from azimuth.cluster.errors import ConfigError, shown
from azimuth.cluster.forwarder.caches.option import LOST_TRACKING_CHOICES
from azimuth.cluster.raft.config import DRIFT_PERCENT_MAX, ROUND_TRIP_MS_MAX, RaftConfig
from azimuth.cluster.router.host import CrossSlotMode, PipelineOrder, ReadFrom
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    APP,
    CLIENTS_MAX,
    CONDITIONS,
    DURATION_MS_MAX,
    ENDS,
    KEY_BYTES_MAX,
    KEY_PREFIX,
    KEYS_MAX,
    MOVES_SLOTS,
    NEEDS_SHARDS,
    NO_OVERRIDE,
    OPERATIONS,
    OPS_PER_SECOND_MAX,
    PRELOAD_KEYS_MAX,
    PRIMARY_WAIT_MS_MAX,
    REGION_TARGETS,
    REPEAT_MAX,
    SETUP_KEYS,
    SMALL_CLIENTS_MAX,
    SMALL_OPS_PER_KEY_MAX,
    TARGETS,
    TRANSACTION_VALUE_BYTES_MAX,
    VALUE_BYTES_MAX,
    WHILE_RUNNING,
    WORKLOADS,
    WRITTEN_BYTES_MAX,
    Action,
    ActionSpec,
    ClusterPart,
    Expect,
    Options,
    OptionSpec,
    ReadMode,
    RouterPart,
    Scenario,
    SizeOverride,
    Step,
    Subject,
    SubjectExpect,
    Target,
    TargetKind,
    Trigger,
    WorkloadKind,
    WorkloadPart,
    times_of,
)
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.scenario.workloads.kinds import APPENDING_KINDS, UNSIZED_KINDS
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.strict_toml import Table, read_toml
from azimuth.cluster.types import Az

_CONTROL: Final = re.compile(r"[\x00-\x1f\x7f-\x9f\ufffe\uffff]")  # terminals obey these, or XML forbids them
_REORDERING: Final = re.compile(
    r"[\u202a-\u202e\u2066-\u2069]"
)  # would reverse the text that follows a title
_SEPARATORS: Final = str.maketrans("\t\x85\u2028\u2029", " \n\n\n")


def parse_scenario(text: str, file: str, size: SizeOverride = NO_OVERRIDE) -> Scenario:
    """Parse the text of a scenario file. `file` appears in errors, and its base name names the scenario.
    `size` replaces the file's numbers of shards and replicas before the steps' targets are checked.

    Raises ConfigError with one line, `FILE:LINE: what is wrong and what is allowed`, if the text is invalid.
    """
    root = read_toml(text, file)
    root.only(
        "title", "story", "duration_ms", "subjects", "cluster", "raft", "router", "workloads", "steps",
        "expect", "preload_keys",
    )  # fmt: skip
    title, story = _prose(root, "title"), _prose(root, "story")
    duration_ms = root.number("duration_ms", 1_000, DURATION_MS_MAX)
    subjects = _read_subjects(root)
    setup = _read_setup(root.table("cluster"))
    cluster, topology = _read_cluster(root.table("cluster"), size, is_plain=setup.plain)
    router = _read_router(root.table("router"), cluster.azs) if "router" in root else None
    raft = _read_raft(root.table("raft"), cluster.round_trip_ms)
    workloads = _read_workloads(root.tables("workloads"), duration_ms)
    if not workloads:
        root.fail("there are no [[workloads]], so nothing could be lost")
    reader = _StepReader(cluster, topology, duration_ms)
    step_tables = root.tables("steps")
    steps = tuple(reader.read(table) for table in step_tables)
    for table, step in zip(step_tables, steps, strict=True):
        if step.action == "clock_drift" and any(work.kind == "session" for work in workloads):
            table.fail(
                "the session workload cannot be checked with clock_drift: remove one of them", "action"
            )
    if router is None and any(step.is_on_router for step in steps):
        router = RouterPart()
    expect = _read_expect(root.table("expect"), subjects, steps)
    name = file.replace("\\", "/").rpartition("/")[2].removesuffix(".toml")
    scenario = Scenario(
        name, title, story, duration_ms, cluster, raft, workloads, steps, expect, subjects, setup, router,
        states_timeouts=bool(root.table("raft").values), size_override=size,
        preload_keys=root.number("preload_keys", 0, PRELOAD_KEYS_MAX, 0),
    )  # fmt: skip
    _check_client_features(root, scenario)
    return scenario


def _prose(root: Table, key: str) -> str:
    """Return a title or story. It may be pasted text, with special spaces and invisible formatting."""
    text = _REORDERING.sub("", root.take(key, str)).translate(_SEPARATORS).strip()
    if not any(char.isprintable() and not char.isspace() for char in text):
        root.fail("must not be empty", key)
    if key == "title" and "\n" in text:
        root.fail("must be one line", key)
    if found := _CONTROL.search(text.replace("\n", "")):
        root.fail(f"must be plain text, without the control character U+{ord(found[0]):04X}", key)
    return text


def _read_subjects(root: Table) -> tuple[Subject, ...]:
    subjects: list[Subject] = root.words("subjects", get_args(Subject), ["azimuth"])
    if "azimuth" not in subjects:
        root.fail("must name azimuth, whose guarantees the scenario tests", "subjects")
    return tuple(subjects)


def _read_setup(table: Table) -> Setup:
    plain, tls, users = (table.take(key, bool, False) for key in SETUP_KEYS)
    return Setup(plain=plain, tls=tls, users=users)


def _read_router(table: Table, azs: Sequence[Az]) -> RouterPart:
    table.only(*(each.name for each in fields(RouterPart)))
    default = RouterPart()
    zone = table.word("zone", azs) if "zone" in table else None
    read_from = table.word("read_from", list(ReadFrom), default.read_from)
    if read_from is not ReadFrom.PRIMARY and zone is None:
        table.fail(f"{read_from} needs the router's zone, such as zone = {shown(azs[0])}", "read_from")
    return RouterPart(
        table.word("pipeline_order", list(PipelineOrder), default.pipeline_order),
        table.word("cross_slot", list(CrossSlotMode), default.cross_slot),
        table.number("primary_wait_ms", 1, PRIMARY_WAIT_MS_MAX, default.primary_wait_ms),
        table.word("lost_tracking", LOST_TRACKING_CHOICES, default.lost_tracking),
        zone,
        read_from,
    )


def _check_client_features(root: Table, scenario: Scenario) -> None:
    """Raise ConfigError if another part of the file is impossible with the way in which clients connect."""
    if scenario.azimuth_features and len(scenario.subjects) > 1:
        root.fail(f"only azimuth can run a file with {scenario.azimuth_features[0]}", "subjects")
    for table, step in zip(root.tables("steps"), scenario.steps, strict=True):
        if scenario.setup.plain and step.action in NEEDS_SHARDS:
            table.fail(f"{step.action} needs several shards, and a plain cluster has one", "action")
    if scenario.router is None:
        return
    for table, work in zip(root.tables("workloads"), scenario.workloads, strict=True):
        if work.kind == "message" and not scenario.setup.plain:
            table.fail("a router refuses SSUBSCRIBE unless the cluster is plain; use broadcast", "kind")
    if scenario.expect.minority_acked_max is not None:
        root.table("expect").fail("a router hides which node has answered; remove it", "minority_acked_max")


def _read_cluster(table: Table, size: SizeOverride, *, is_plain: bool) -> tuple[ClusterPart, Topology]:
    table.only(
        "shards", "replicas", "azs", "read_mode", "regions", "preferred_region", "round_trip_ms",
        "primaries_return_after_s", *SETUP_KEYS,
    )  # fmt: skip
    default, regions = ClusterPart(), read_regions(table)
    azs = table.take_list("azs", str, [str(az) for az in dict.fromkeys(regions.azs) or default.azs])
    azs_key = "regions" if regions and "azs" not in table else "azs"
    for index, az in enumerate(azs):
        if az in TARGETS.keys() - REGION_TARGETS or NODE_ID_PATTERN.fullmatch(az):
            table.fail(f"{shown(az)} is a reserved target name; rename the AZ", azs_key, index)
    if "round_trip_ms" in table and not regions:
        table.fail("is the delay between regions, and there is no [cluster.regions]", "round_trip_ms")
    read_modes: tuple[ReadMode, ...] = get_args(ReadMode)
    return_key = "primaries_return_after_s"
    shards = table.number("shards", 1, SHARDS_MAX, 1 if is_plain else default.shards)
    if is_plain and shards != 1:
        table.fail("a plain cluster has one shard; leave it out", "shards")
    if is_plain and size.shards not in (None, 1):
        table.fail("a plain cluster has one shard; leave --shards out", "plain")
    replicas = table.number(
        "replicas", 0, REPLICAS_MAX, default_replicas(regions) if regions else default.replicas
    )
    part = ClusterPart(
        shards=shards if size.shards is None else size.shards,
        replicas=replicas if size.replicas is None else size.replicas,
        azs=tuple(Az(az) for az in azs),
        read_mode=table.word("read_mode", read_modes, default.read_mode),
        regions=regions,
        round_trip_ms=table.number("round_trip_ms", 0, ROUND_TRIP_MS_MAX, default.round_trip_ms),
        primaries_return_after_s=(
            table.number(return_key, 0, DURATION_MS_MAX // 1000) if return_key in table else None
        ),
    )
    try:
        topology = part.topology()
    except ConfigError as error:  # caused by the AZs or regions, because the numbers are already checked
        key, _, text = str(error).partition(": ")
        table.fail(text, azs_key if key == "azs" else key)
    if regions and (unsafe := check_placement(topology)):
        table.fail(unsafe[0], "regions")
    return part, topology


def _read_raft(table: Table, round_trip_ms: int) -> RaftConfig:
    table.only("election_timeout_ms", "heartbeat_ms", "lease_ms")
    default = RaftConfig.for_round_trip(round_trip_ms)
    election = table.numbers(
        "election_timeout_ms",
        1,
        DURATION_MS_MAX,
        [default.election_timeout_min_ms, default.election_timeout_max_ms],
    )
    if len(election) != 2:
        table.fail("must be two numbers, the minimum and the maximum", "election_timeout_ms")
    heartbeat_ms = table.number("heartbeat_ms", 1, DURATION_MS_MAX, default.heartbeat_ms)
    lease_ms = table.number("lease_ms", 1, DURATION_MS_MAX, default.lease_ms)
    try:
        return RaftConfig(
            election_timeout_min_ms=election[0],
            election_timeout_max_ms=election[1],
            heartbeat_ms=heartbeat_ms,
            lease_ms=lease_ms,
            round_trip_ms=round_trip_ms,
        )
    except ConfigError as error:
        table.fail(str(error))


def _read_workloads(tables: Sequence[Table], duration_ms: int) -> tuple[WorkloadPart, ...]:
    found: dict[WorkloadKind, WorkloadPart] = {}
    for table in tables:
        table.only("kind", "clients", "ops_per_second", "keys", "value_bytes")
        kind = table.word("kind", tuple(WORKLOADS))
        if kind in found:
            table.fail(f"{kind} appears twice; give one of them more clients", "kind")
        part = WorkloadPart(
            kind,
            clients=table.number("clients", 1, CLIENTS_MAX),
            ops_per_second=table.number("ops_per_second", 1, OPS_PER_SECOND_MAX),
            keys=table.number("keys", 2 if kind == "transaction" else 1, KEYS_MAX),
            value_bytes=_read_value_bytes(table, kind),
        )
        if part.value_bytes:
            _check_volume(table, part, duration_ms)
        if kind == "small":
            _check_small(table, part, duration_ms)
        found[kind] = part
    return tuple(found.values())


def _read_value_bytes(table: Table, kind: WorkloadKind) -> tuple[int, ...]:
    """Return the sizes of a workload's values, which the file gives as one number or as a list."""
    key = "value_bytes"
    if key not in table:
        return ()
    if kind in UNSIZED_KINDS:
        table.fail(f"{kind} writes no values; use another kind, such as register or list", key)
    most = TRANSACTION_VALUE_BYTES_MAX if kind in ("transaction", "pipeline") else VALUE_BYTES_MAX
    if not isinstance(table.values[key], list):
        return (table.number(key, 0, most),)
    sizes = table.numbers(key, 0, most, [])
    if not sizes:
        table.fail("must be a size in bytes, or a list with at least one size", key)
    return tuple(sizes)


def _check_volume(table: Table, part: WorkloadPart, duration_ms: int) -> None:
    """Raise ConfigError if the workload's values could exhaust the memory of a run."""
    operations = part.ops_per_second * duration_ms // 1_000
    total = operations * sum(part.value_bytes) // len(part.value_bytes)
    most = (
        min(WRITTEN_BYTES_MAX, KEY_BYTES_MAX * part.keys)
        if part.kind in APPENDING_KINDS
        else WRITTEN_BYTES_MAX
    )
    if total > most:
        table.fail(
            f"{operations} operations could write {total >> 20} MB, and this workload may write {most >> 20}"
            " MB; lower ops_per_second, or add small sizes to the list",
            "value_bytes",
        )


def _check_small(table: Table, part: WorkloadPart, duration_ms: int) -> None:
    if part.clients > SMALL_CLIENTS_MAX:
        table.fail(f"small takes at most {SMALL_CLIENTS_MAX}, because its checker is slow", "clients")
    per_key = part.ops_per_second * duration_ms // (1_000 * part.keys)
    if per_key > SMALL_OPS_PER_KEY_MAX:
        table.fail(
            f"{per_key} operations a key; small takes at most {SMALL_OPS_PER_KEY_MAX}, because its"
            " checker is slow",
            "keys",
        )


# -- steps -------------------------------------------------------------------------------------------------


class _StepReader:
    """A reader that parses steps in order and validates each against the earlier ones."""

    def __init__(self, cluster: ClusterPart, topology: Topology, duration_ms: int) -> None:
        self._cluster = cluster
        self._topology = topology
        self._duration_ms = duration_ms
        self._previous: Step | None = None
        self._actions: set[Action] = set()  # of the steps so far
        self._latest_ms = 0  # at_ms of the last step that has one
        self._finder: Step | None = None  # the last step whose target is chosen at run time
        self._drifts = {0}  # percent; 0 stands for the nodes that no step affects

    def read(self, table: Table) -> Step:
        action = table.word("action", tuple(ACTIONS))
        spec = ACTIONS[action]
        if action == "replicas" and self._cluster.regions:
            table.fail("replicas cannot be used in a scenario with regions", "action")
        self._refuse_others(table, action)
        step = Step(
            line=table.line,
            trigger=self._trigger(table),
            action=action,
            target=self._add_shard(table) if action == "add_shard" else self._target(table, spec),
            options=self._options(table, action),
            for_ms=self._for_ms(table, action),
            repeat=table.number("repeat", 1, REPEAT_MAX, 1),
            every_ms=table.number("every_ms", 0, self._duration_ms, 0),
            optional=table.take("optional", bool, False),
        )
        self._check_repetition(table, step)
        self._check_end(table, step)
        self._check_same(table, step)
        self._check_drift(table, step)
        self._check_operation(table, step)
        if step.is_on_router and step.options.lose_unsynced:
            table.fail("a router has no disk", "lose_unsynced")
        self._remember(step)
        return step

    def _add_shard(self, table: Table) -> Target:
        """Return the shard that an `add_shard` step adds, and let later steps name it and its nodes."""
        if (count := len(self._topology.shards) + 1) > SHARDS_MAX:
            table.fail(f"a cluster has at most {SHARDS_MAX} shards", "action")
        self._topology = replace(self._cluster, shards=count).topology()
        return Target("shard", self._topology.shards[-1].id)

    def _check_operation(self, table: Table, step: Step) -> None:
        first = self._topology.shards[0].id
        if step.action in ("add_shard", "remove_shard") and step.repeat > 1:
            table.fail(f"{step.action} cannot be repeated; write one step for each shard", "repeat")
        if step.action == "remove_shard" and step.target == Target("shard", first):
            table.fail(f"shard {first} keeps the users and functions, so it cannot be removed", "target")
        if step.action == "interrupt":
            self._check_earlier(table, "action", step.action, OPERATIONS)
            if step.for_ms is None:
                table.fail("interrupt needs for_ms, the time until the commands are run again")

    def _check_earlier(self, table: Table, key: str, name: str, actions: Sequence[Action]) -> None:
        if self._actions.isdisjoint(actions):
            table.fail(f"{name} needs an earlier step with the action {' or '.join(actions)}", key)

    def _remember(self, step: Step) -> None:
        self._previous = step
        self._actions.add(step.action)
        self._latest_ms = step.trigger.at_ms or self._latest_ms
        if step.target is not None and TARGETS[step.target.kind].found:
            self._finder = step

    # -- when ----------------------------------------------------------------------------------------------

    def _trigger(self, table: Table) -> Trigger:
        if ("at_ms" in table) == ("when" in table):
            have = "both at_ms and when" if "at_ms" in table else "neither at_ms nor when"
            table.fail(f"the step has {have}; it needs exactly one of them")
        if "when" in table:
            when = table.word("when", tuple(CONDITIONS))
            if when in ("primary_moved", "previous_done") and self._previous is None:
                table.fail(f"{when} refers to earlier steps, but this is the first step", "when")
            if when == "primaries_preferred" and not self._cluster.regions.preferred:
                table.fail(f"{when} needs a preferred_region in [cluster]", "when")
            if when in WHILE_RUNNING:
                self._check_earlier(table, "when", when, WHILE_RUNNING[when])
            return Trigger(when=when, after_ms=table.number("after_ms", 0, self._duration_ms, 0))
        if "after_ms" in table:
            table.fail("can only be used with when, not with at_ms", "after_ms")
        at_ms = table.number("at_ms", 0, self._duration_ms)
        if at_ms < self._latest_ms:
            table.fail(f"{at_ms} is before {self._latest_ms} of a step above; order them by time", "at_ms")
        return Trigger(at_ms=at_ms)

    def _for_ms(self, table: Table, action: Action) -> int | None:
        if "for_ms" not in table:
            return None
        if ACTIONS[action].undo is None:
            undone = ", ".join(name for name, spec in ACTIONS.items() if spec.undo is not None)
            table.fail(f"{action} cannot be undone; only these actions can: {undone}", "for_ms")
        return table.number("for_ms", 1, self._duration_ms)

    def _check_repetition(self, table: Table, step: Step) -> None:
        each_az = step.target is not None and step.target.kind == "each_az"
        if each_az and "repeat" in table:
            table.fail("each_az is repeated for each AZ and takes no repeat", "repeat")
        if (step.repeat > 1 or each_az) != (step.every_ms > 0):
            what = "each_az" if each_az else "repeat"
            table.fail(
                f"{what} needs every_ms, the interval between repetitions"
                if step.every_ms == 0
                else "needs a repeat of at least 2, or the target each_az",
                "every_ms",
            )
        if step.every_ms and step.lasts_ms > step.every_ms:
            key = next(key for key in ("for_ms", "down_ms", "stall_ms", "action") if key in table)
            table.fail(f"each lasts {step.lasts_ms} ms, longer than every_ms, {step.every_ms}", key)

    def _check_end(self, table: Table, step: Step) -> None:
        """Check that the step's last repetition begins and ends within the scenario's duration."""
        times = times_of(step, self._cluster)
        begin = (step.trigger.at_ms or 0) + step.trigger.after_ms + (times - 1) * step.every_ms
        last = "the step" if times == 1 else "its last repetition"
        if begin >= self._duration_ms:
            table.fail(f"{last} begins at {begin} ms, and duration_ms is {self._duration_ms}")
        if begin + step.lasts_ms > self._duration_ms:
            table.fail(
                f"{last} is over at {begin + step.lasts_ms} ms, and duration_ms is {self._duration_ms}"
            )

    # -- targets --

    def _target(self, table: Table, spec: ActionSpec) -> Target | None:
        if not spec.targets or ("target" not in table and not spec.target_required):
            return None
        return self._parse_target(table, "target", spec.targets)

    def _parse_target(self, table: Table, key: str, allowed: frozenset[TargetKind]) -> Target:
        text = table.take(key, str)
        target = self._find(table, key, text)
        if target is None or target.kind not in allowed:
            reason = "is not a target" if target is None else "does not go here"
            table.fail(f"{shown(text)} {reason}; there are {', '.join(self._forms(allowed))}", key)
        return target

    def _forms(self, kinds: frozenset[TargetKind]) -> list[str]:
        """Return the scenario file syntax of each target kind in `kinds`, for use in error messages.

        For zone and region targets, the result lists this cluster's names.
        """
        regions = self._topology.regions
        named: dict[TargetKind, Sequence[str]] = {
            "az": self._topology.azs,
            "region": [f"region:{name}" for name in regions.names],
        }
        usable = kinds if regions else kinds - REGION_TARGETS
        forms = [named.get(kind, [spec.form]) for kind, spec in TARGETS.items() if kind in usable]
        return [form for each in forms for form in each]

    def _find(self, table: Table, key: str, text: str) -> Target | None:
        """Parse `text` as the target of a scenario step, such as a zone, a node or a shard's primary.

        Returns None if `text` does not have the syntax of a target. Raises ConfigError if it names an unknown
        node or shard.
        """
        topology = self._topology
        head, colon, name = text.partition(":")
        if text in topology.azs:
            return Target("az", text)
        if NODE_ID_PATTERN.fullmatch(text):
            if "replace" not in self._actions:  # only the run shows the ids of replacements
                self._must_exist(table, key, "node", text, [node.id for node in topology.nodes])
            return Target("node", text)
        if colon and head in REGION_TARGETS and not topology.regions:
            table.fail(f"{shown(text)} needs a table [cluster.regions]", key)
        if head == "region":
            return Target("region", name) if name in topology.regions.names else None
        for kind, spec in TARGETS.items():
            if kind == head and (":" in spec.form) == bool(colon) and kind not in ("az", "node"):
                target = self._shard_target(table, key, kind, name) if colon else Target(kind)
                self._check_kind(table, key, target)
                return target
        return None

    def _shard_target(self, table: Table, key: str, kind: TargetKind, name: str) -> Target:
        """Parse the part of a target that follows the colon: a shard's id, a key, or the user's program."""
        if name != APP and not name.startswith(KEY_PREFIX):
            if name and not name.isdecimal():
                table.fail(f"{shown(name)} is no shard; give its id, {KEY_PREFIX}KEY or {APP}", key)
            self._must_exist(table, key, "shard", name, [shard.id for shard in self._topology.shards])
            return Target(kind, name)
        if name == KEY_PREFIX or _CONTROL.search(name):
            table.fail(f"{KEY_PREFIX} must be followed by a key without control characters", key)
        # For `primary_az:app` a run gathers all primaries in one zone, so the shard does not matter.
        if not self._actions.isdisjoint(MOVES_SLOTS) and (kind, name) != ("primary_az", APP):
            table.fail("a step above moves keys to other shards, so give the shard's id", key)
        return Target(kind, selector=name)

    def _must_exist(self, table: Table, key: str, what: str, name: str, names: Sequence[str]) -> None:
        if name not in names:
            table.fail(f"there is no {what} {shown(name)}; there are {names[0]} to {names[-1]}", key)

    def _check_kind(self, table: Table, key: str, target: Target) -> None:
        """Check that a target of this kind can exist in this cluster at this step."""
        kind, shard = target.kind, target.shard_in(self._topology)
        if kind == "minority" and len(self._topology.azs) < 3:
            table.fail(f"a cluster with {len(self._topology.azs)} AZs has no minority", key)
        if kind == "replica" and sum(_has_engine(n) for n in self._topology.shard(shard).nodes) < 2:
            table.fail(f"shard {shard} has no replica; give the cluster more replicas", key)
        if kind == "same" and self._finder is None:
            kinds = ", ".join(spec.form for spec in TARGETS.values() if spec.found)
            table.fail(f"no earlier step chooses its target at run time ({kinds})", key)

    def _check_same(self, table: Table, step: Step) -> None:
        """Reject a scenario step with the target `same` if it could run too early.

        `same` means the nodes that an earlier step chose, so the earlier step must run first. That order is
        not guaranteed if the earlier step waits for a condition (`when`) and this step runs at a fixed time
        (`at_ms`).
        """
        if all(target.kind != "same" for target in step.targets):
            return
        assert self._finder is not None, "_check_kind has seen to it"
        if step.trigger.at_ms is not None and self._finder.trigger.at_ms is None:
            table.fail(
                f"the step at line {self._finder.line} may not have found its target by then; use when",
                "at_ms",
            )

    # -- options --

    def _options(self, table: Table, action: Action) -> Options:
        values: dict[str, object] = {
            option.attribute or key: self._option(table, key, option)
            for key, option in ACTIONS[action].options.items()
        }
        if action == "power_cut":
            values["lose_unsynced"] = True
        options = Options(**values)  # type: ignore[arg-type]  # a test checks the table against the fields
        if action == "lossy" and not options.drop_percent and not options.duplicate_percent:
            table.fail("lossy needs drop_percent or duplicate_percent")
        if action == "clock_jump" and not options.jump_ms:
            table.fail("must not be 0", "jump_ms")
        if options.link_from is not None and options.link_from == options.link_to:
            table.fail(f"{options.link_to} has no link to itself", "to")
        return options

    def _option(self, table: Table, key: str, option: OptionSpec) -> object:
        if option.kind is Target:
            return self._parse_target(table, key, ENDS)
        if option.kind is str and not option.words:
            return _read_slots(table, key)
        if option.kind is str:
            assert isinstance(option.default, str), "every word has a default"
            return table.word(key, option.words, option.default)
        if option.kind is bool:
            return table.take(key, bool, bool(option.default))
        assert not isinstance(option.default, str), "a number's default is a number"
        return table.number(key, option.least, option.most, option.default)

    def _refuse_others(self, table: Table, action: Action) -> None:
        """Reject unknown keys, with a more specific message for a key that belongs to another action."""
        spec = ACTIONS[action]
        own = [*(["target"] if spec.targets else []), *spec.options]
        others = ["target", *(key for other in ACTIONS.values() for key in other.options)]
        for key in others:
            if key in table and key not in own:
                table.fail(
                    f"{action} takes {', '.join(own)}, not this" if own else f"{action} takes no {key}", key
                )
        table.only("at_ms", "when", "after_ms", "action", *own, "for_ms", "repeat", "every_ms", "optional")

    def _check_drift(self, table: Table, step: Step) -> None:
        """Reject clock drift beyond DRIFT_PERCENT_MAX, where leases are unsafe and a stale read is not a
        bug."""
        if step.action != "clock_drift":
            return
        self._drifts.add(step.options.percent)
        fastest, slowest = 100 + max(self._drifts), 100 + min(self._drifts)
        if fastest * 100 > slowest * (100 + DRIFT_PERCENT_MAX):
            table.fail(
                f"clocks at {fastest} % and {slowest} % of true time are more than "
                f"{DRIFT_PERCENT_MAX} % apart; leases are not safe beyond that",
                "percent",
            )


def _read_slots(table: Table, key: str) -> str:
    if not (words := table.take(key, str).replace(",", " ").split()):
        table.fail('must name slots, such as "42 100-199"', key)
    try:
        return " ".join(str(parse_slot_range(word)) for word in words)
    except ConfigError as error:
        table.fail(str(error), key)


def _has_engine(node: NodeSpec) -> bool:
    return not node.journal_only


# -- expectations ------------------------------------------------------------------------------------------


def _read_expect(table: Table, subjects: Sequence[Subject], steps: Sequence[Step]) -> Expect:
    _refuse_other_subjects(table, subjects)
    others = [subject for subject in subjects if subject != "azimuth"]
    table.only(*(each.name for each in fields(Expect) if each.name != "subjects"), *others)
    default = Expect()
    most = 1_000_000

    def limit(key: str, most: int = most) -> int | None:
        return table.number(key, 0, most) if key in table else None

    expect = Expect(
        lost=table.number("lost", 0, most, default.lost),
        stale_reads=table.number("stale_reads", 0, most, default.stale_reads),
        linearizable=table.take("linearizable", bool, default.linearizable),
        replicas_agree=table.take("replicas_agree", bool, default.replicas_agree),
        acked_min=table.number("acked_min", 0, most, default.acked_min),
        serves=table.take("serves", bool, default.serves),
        unavailable_ms_max=limit("unavailable_ms_max", DURATION_MS_MAX),
        in_doubt_max=limit("in_doubt_max"),
        minority_acked_max=limit("minority_acked_max"),
        check_loss=table.take("check_loss", bool, default.check_loss),
        write_gap_ms_max=limit("write_gap_ms_max", DURATION_MS_MAX),
        latency_p99_ms_max=limit("latency_p99_ms_max", DURATION_MS_MAX),
        failovers_max=limit("failovers_max"),
        ops_per_second_min=limit("ops_per_second_min"),
        throughput_recovery_ms_max=limit("throughput_recovery_ms_max", DURATION_MS_MAX),
        failovers_min=limit("failovers_min"),
        check_faults=table.take("check_faults", bool, default.check_faults),
        app_pause_ms_max=limit("app_pause_ms_max", DURATION_MS_MAX),
        app_errors_max=limit("app_errors_max"),
        app_failovers_min=limit("app_failovers_min"),
        app_failovers_max=limit("app_failovers_max"),
        subjects=tuple(
            _read_subject_expect(table.table(subject), subject) for subject in others if subject in table
        ),
    )
    if not expect.check_loss and "lost" in table:
        table.fail("cannot be checked with check_loss = false; remove one of them", "lost")
    if not expect.check_faults and steps:
        table.fail("is for a file without steps; give a step optional = true instead", "check_faults")
    for name, least, at_most in (
        ("failovers", expect.failovers_min, expect.failovers_max),
        ("app_failovers", expect.app_failovers_min, expect.app_failovers_max),
    ):
        if least is not None and at_most is not None and least > at_most:
            table.fail(f"{least} is more than {name}_max, {at_most}", f"{name}_min")
    if expect.minority_acked_max is not None and not any(step.action == "isolate" for step in steps):
        table.fail("no step isolates anything, so there is no minority", "minority_acked_max")
    return expect


def _read_subject_expect(table: Table, subject: Subject) -> SubjectExpect:
    table.only("lost_min", "stale_reads_min")
    return SubjectExpect(
        subject,
        lost_min=table.number("lost_min", 0, 1_000_000, 0),
        stale_reads_min=table.number("stale_reads_min", 0, 1_000_000, 0),
    )


def _refuse_other_subjects(table: Table, subjects: Sequence[Subject]) -> None:
    for subject in get_args(Subject):
        if subject in table and subject not in subjects:
            table.fail(f"{subject} is not one of the scenario's subjects, {', '.join(subjects)}", subject)
    if "azimuth" in table:
        table.fail("put the expectations for azimuth into [expect] itself", "azimuth")
