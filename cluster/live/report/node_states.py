"""Computes the state of every node and the primary of every shard over the time of a run.

A result lists steps (faults and their targets), events (logged by nodes) and changes of primaries. The
report's rows are intervals derived from all three:

1. A fault lasts until its step's recorded end. Failing that, it lasts until a later step that ends its kind
   (`ENDS`) and targets the node or has no targets, or else until the end of the run.
2. A node that was killed or exited is up again at its next start event, if one was recorded.
3. If several states apply at once, the first of these wins: dead, paused, isolated, impaired, primary,
   replica.
4. A node is primary until another node of its shard is, until it steps down, or until it dies. It is primary
   again if it is re-elected before any other node.

All times are milliseconds since the workloads began, clamped to the length of the run.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from typing import Any, Final

from azimuth.cluster.scenario.schema import ACTIONS, OPERATOR_ACTIONS

Result = Mapping[str, Any]

DEAD: Final = "dead"
PAUSED: Final = "paused"
ISOLATED: Final = "isolated"
IMPAIRED: Final = "impaired"
PRIMARY: Final = "primary"
REPLICA: Final = "replica"
STATES: Final = (DEAD, PAUSED, ISOLATED, IMPAIRED, PRIMARY, REPLICA)  # in order of precedence

STATE_OF: Final[Mapping[str, str]] = {name: spec.impact for name, spec in ACTIONS.items() if spec.impact}
# For each fault, the actions that end it. Starting or restarting a node also ends its pause.
ENDS: Final[Mapping[str, tuple[str, ...]]] = {
    **{
        name: ("start", "restart") if spec.repaired_by == "start" else (spec.repaired_by,)
        for name, spec in ACTIONS.items()
        if spec.repaired_by
    },
    "restart": ("start",),
    "pause": ("resume", "start", "restart"),
}

# Node events, grouped by their meaning here. Other events appear only in the report's event list.
ELECTED: Final = frozenset({"became_leader", "takeover"})
STEPPED_DOWN: Final = frozenset({"demoted", "quorum_lost", "durable_quorum_lost"})
STARTED: Final = frozenset({"node_started"})
STOPPED: Final = frozenset({"node_stopped"})  # a voluntary exit: a killed node logs nothing
ENGINE_DIED: Final = frozenset({"engine_died"})
ENGINE_BOOTED: Final = frozenset({"engine_booted"})


@dataclass(frozen=True, slots=True)
class Interval:
    from_ms: float
    until_ms: float
    state: str
    why: str = ""  # the steps that caused this state, if any
    leads: bool = False  # the node is its shard's primary, whatever its `state`


@dataclass(frozen=True, slots=True)
class PrimaryPeriod:
    """A period during which `node` is the primary of a shard. An empty `node` means that the shard has no
    primary."""

    shard: str
    node: str
    az: str
    from_ms: float
    until_ms: float


@dataclass(frozen=True, slots=True)
class Fault:
    """One injected fault as the report's timeline shows it: its action, its target, and the times at which it
    began and ended."""

    action: str
    target: str
    nodes: tuple[str, ...]
    from_ms: float
    until_ms: float  # equals from_ms for an instantaneous step

    @property
    def name(self) -> str:
        return f"{self.action} {self.target}".strip()


def duration_of(run: Result) -> float:
    timeline = run.get("timeline") or {}
    length = len(timeline.get("acked") or ()) * (timeline.get("step_ms") or 0)
    return float(max(run.get("duration_ms") or 0, length, 1))


def nodes_of(run: Result) -> list[tuple[str, str, str]]:
    """Return (az, shard, node) for every node, sorted by AZ in the cluster's order and then by shard."""
    cluster = run.get("cluster") or {}
    order = {str(az): number for number, az in enumerate(azs_of(run))}
    found = [
        (str(node.get("az", "")), str(shard.get("id", "")), str(node.get("id", "")))
        for shard in cluster.get("shards") or ()
        for node in shard.get("nodes") or ()
    ]
    return sorted(found, key=lambda each: (order.get(each[0], len(order)), each[1], each[2]))


def azs_of(run: Result) -> list[str]:
    cluster = run.get("cluster") or {}
    listed = [str(az) for az in cluster.get("azs") or ()]
    used = {
        str(node.get("az", "")) for shard in cluster.get("shards") or () for node in shard.get("nodes") or ()
    }
    return listed + sorted(used - set(listed))


def shards_of(run: Result) -> list[str]:
    return [str(shard.get("id", "")) for shard in (run.get("cluster") or {}).get("shards") or ()]


def target_text(nodes: Sequence[str], run: Result) -> str:
    """Return a short label for the `nodes` that a fault affected, for the report.

    The whole cluster is labelled "all nodes". If all nodes of an AZ are affected, the AZ's name replaces
    their ids.
    """
    wanted = set(nodes)
    everyone = {node for _, _, node in nodes_of(run)}
    if not wanted:
        return ""
    if wanted == everyone:
        return "all nodes"
    whole = []
    left = set(wanted)
    for az in azs_of(run):
        members = {node for its_az, _, node in nodes_of(run) if its_az == az}
        if members and members <= wanted:
            whole.append(az)
            left -= members
    return ", ".join([*whole, *sorted(left)])


def faults_of(run: Result) -> list[Fault]:
    steps = list(run.get("steps") or ())
    end = duration_of(run)
    faults = []
    for number, step in enumerate(steps):
        action = str(step.get("action", ""))
        nodes = tuple(str(node) for node in step.get("nodes") or ())
        began = _within(step.get("at_ms"), end)
        lasts = action in STATE_OF or action in OPERATOR_ACTIONS
        until = _end_of(step, steps[number + 1 :], nodes, end) if lasts else began
        faults.append(
            Fault(action, step.get("label") or target_text(nodes, run), nodes, began, max(began, until))
        )
    for command in run.get("commands") or ():
        words = str(command["command"]).split()
        details = [*words[2:], *([] if command["outcome"] == "done" else [f"({command['outcome']})"])]
        began, until = (_within(command[key], end) for key in ("at_ms", "until_ms"))
        faults.append(Fault(" ".join(words[:2]), " ".join(details), (), began, until))
    return faults


def _end_of(step: Result, later: Sequence[Result], nodes: Sequence[str], end: float) -> float:
    until = step.get("until_ms")
    if until is not None:
        return _within(until, end)
    for other in later:
        targets = set(map(str, other.get("nodes") or ()))
        if other.get("action") in ENDS.get(str(step.get("action")), ()) and (
            not targets or targets & set(nodes)
        ):
            return _within(other.get("at_ms"), end)
    return end


def _within(at_ms: object, end: float) -> float:
    return min(max(float(at_ms), 0.0), end) if isinstance(at_ms, int | float) else 0.0


def primary_periods(run: Result) -> list[PrimaryPeriod]:
    """Return the periods in which each node was primary, sorted by shard and then by time."""
    end = duration_of(run)
    az_of = {node: az for az, _, node in nodes_of(run)}
    losses = {node: [each.from_ms for each in intervals] for node, intervals in _deaths(run).items()}
    gains: dict[str, list[float]] = {}
    for node, events in _events_by_node(run).items():
        losses.setdefault(node, []).extend(at for at, what in events if what in STEPPED_DOWN)
        gains[node] = [at for at, what in events if what in ELECTED]
    periods = []
    for shard in shards_of(run):
        seen = [each for each in run.get("primaries") or () if str(each.get("shard")) == shard]
        seen.sort(key=lambda each: float(each.get("at_ms") or 0))  # several may predate the workloads
        changes = [(_within(each.get("at_ms"), end), str(each.get("node") or "")) for each in seen]
        for (from_ms, node), (until_ms, _) in pairwise([*changes, (end, "")]):
            for begin, over in _held(from_ms, until_ms, losses.get(node, ()), gains.get(node, ())):
                if node and over > begin:
                    periods.append(PrimaryPeriod(shard, node, az_of.get(node, ""), begin, over))
    return periods


def _held(
    from_ms: float, until_ms: float, losses: Sequence[float], gains: Sequence[float]
) -> Iterator[tuple[float, float]]:
    """Yield the (start, end) intervals between `from_ms` and `until_ms` in which a node was primary.

    The node is primary at `from_ms`. `losses` are the times at which it lost the role, and `gains` the times
    at which it was elected again.
    """
    begin: float | None = from_ms
    while begin is not None and begin < until_ms:
        lost = min((at for at in losses if begin < at < until_ms), default=until_ms)
        yield begin, lost
        begin = min((at for at in gains if lost < at < until_ms), default=None)


def _events_by_node(run: Result) -> dict[str, list[tuple[float, str]]]:
    """Return each node's events as (time in ms, event name)."""
    end = duration_of(run)
    seen: dict[str, list[tuple[float, str]]] = {}
    for event in run.get("events") or ():
        moment = (_within(event.get("at_ms"), end), str(event.get("what", "")))
        seen.setdefault(str(event.get("node", "")), []).append(moment)
    return seen


def _deaths(run: Result) -> dict[str, list[Interval]]:
    """Return the intervals in which each node was down.

    An interval begins when a scenario step kills the node, or when the node logs its own exit.
    """
    end = duration_of(run)
    seen = _events_by_node(run)
    found: dict[str, list[Interval]] = {}
    for fault in faults_of(run):
        if STATE_OF.get(fault.action) != DEAD:
            continue
        for node in fault.nodes:
            starts = [at for at, what in seen.get(node, ()) if what in STARTED and at > fault.from_ms]
            until = min(starts, default=fault.until_ms)
            found.setdefault(node, []).append(Interval(fault.from_ms, until, DEAD, fault.name))
    for node, events in seen.items():
        for at, what in events:
            if what in STOPPED and not any(
                each.from_ms <= at <= each.until_ms for each in found.get(node, ())
            ):
                until = min((when for when, other in events if other in STARTED and when > at), default=end)
                found.setdefault(node, []).append(Interval(at, until, DEAD, what))
    return found


def states_of(run: Result) -> dict[str, list[Interval]]:
    """Return each node's state over time (such as primary, replica, paused or dead), as contiguous intervals
    that cover its time in the cluster."""
    end = duration_of(run)
    deaths = _deaths(run)
    marks: dict[str, list[Interval]] = {node: list(deaths.get(node, ())) for _, _, node in nodes_of(run)}
    for fault in faults_of(run):
        state = STATE_OF.get(fault.action)
        if state is None or state == DEAD:
            continue
        for node in fault.nodes:
            if node in marks:
                marks[node].append(Interval(fault.from_ms, fault.until_ms, state, fault.name))
    for node, events in _events_by_node(run).items():
        for at, what in events:
            if what in ENGINE_DIED and node in marks:
                back = (when for when, other in events if other in ENGINE_BOOTED and when > at)
                marks[node].append(Interval(at, min(back, default=end), IMPAIRED, "no engine"))
    for period in primary_periods(run):
        if period.node in marks:
            marks[period.node].append(Interval(period.from_ms, period.until_ms, PRIMARY))
    lifetimes = {
        str(node.get("id", "")): (
            _within(node.get("added_ms"), end),
            _within(node.get("removed_ms", end), end),
        )
        for shard in (run.get("cluster") or {}).get("shards") or ()
        for node in shard.get("nodes") or ()
    }
    return {node: list(_flattened(intervals, *lifetimes[node])) for node, intervals in marks.items()}


def _flattened(intervals: Sequence[Interval], begin: float, end: float) -> Iterator[Interval]:
    edges = sorted({begin, end, *(edge for each in intervals for edge in (each.from_ms, each.until_ms))})
    current: Interval | None = None
    for from_ms, until_ms in pairwise(edge for edge in edges if begin <= edge <= end):
        over = [each for each in intervals if each.from_ms <= from_ms and each.until_ms >= until_ms]
        state = min((each.state for each in over), key=STATES.index, default=REPLICA)
        leads = state != DEAD and any(each.state == PRIMARY for each in over)
        why = ", ".join(dict.fromkeys(each.why for each in over if each.why and each.state == state))
        if current is not None and (current.state, current.why, current.leads) == (state, why, leads):
            current = Interval(current.from_ms, until_ms, state, why, leads)
            continue
        if current is not None:
            yield current
        current = Interval(from_ms, until_ms, state, why, leads)
    if current is not None:
        yield current
