"""The record of what each step of a scenario did, and the rules for when a step has no effect."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, Literal, NamedTuple

from azimuth.cluster.scenario.result.verdict import StepOutcome, StepStatus
from azimuth.cluster.scenario.schema import ACTIONS, Action, Step, TargetKind
from azimuth.cluster.types import NodeId, ShardId

Undo = Callable[[], None]
NodeState = Literal["running", "paused", "restarting", "stopped"]  # stopped: a step keeps it down

# The faults that each repairing action ends.
REPAIRS: Final[Mapping[Action, tuple[Action, ...]]] = {
    repair: faults
    for repair in ACTIONS
    if (faults := tuple(action for action, spec in ACTIONS.items() if spec.repaired_by == repair))
}
# These are sets, because the random fault schedule also runs actions that scenario files do not have.
INSTANT: Final = frozenset({*REPAIRS, *(action for action, spec in ACTIONS.items() if spec.instant)})
PERSISTENT: Final = frozenset(action for action, spec in ACTIONS.items() if spec.persistent)
DISTURBING: Final = frozenset(action for action, spec in ACTIONS.items() if spec.disturbs_primary)
NEEDS_ENGINE: Final = frozenset(action for action, spec in ACTIONS.items() if spec.needs_engine)
# The repair that the end of a fault's time performs on its nodes, which also ends other steps' faults there.
UNDONE_BY: Final[Mapping[Action, Action]] = {
    **{action: "start" for action, spec in ACTIONS.items() if spec.impact == "dead"},
    "disk_full": "disk_heal",
    "clock_drift": "clock_drift",
}
ON_TIME_US: Final = 250_000  # a smaller delay is not reported
_DRAWN: Final[frozenset[TargetKind]] = frozenset(
    {"random_node", "random_az", "minority", "majority", "replica"}
)


def nothing() -> None:
    """Do nothing. This is the undo function of actions that need no undoing."""


class Progress(NamedTuple):
    """The state of an action that takes time, such as an upgrade."""

    has_effect: bool
    is_finished: bool
    error: str = ""  # of the last attempt at its command


@dataclass(frozen=True, slots=True)
class Applied:
    """The result of applying an action to a cluster."""

    undo: Undo = nothing
    refusal: str = ""  # why the action did nothing, if the cluster knows that at once
    progress: Callable[[], Progress] | None = None  # for an action that takes time
    undo_error: Callable[[], str] | None = None  # of the last attempt, if `undo` starts a command


@dataclass(slots=True)
class StepDone:
    """One repetition of a step."""

    began_us: int
    until_us: int | None
    step: Step
    nodes: tuple[NodeId, ...]
    hit: tuple[ShardId, ...]  # shards whose primary was among `nodes`
    took_us: int = 0  # how long it took to apply the action
    late_us: int = 0  # how long after its time it began
    overrun_us: int = 0  # how much longer than its time it lasted
    why_no_effect: str = ""
    why_missed: str = ""  # it had an effect, but not at the moment that the file asks for
    is_running: bool = False  # an operation that has neither finished nor been undone
    error: str = ""  # of the last attempt at the operation's command
    undo_error: str = ""  # likewise, of the command that undoes it
    shard: str = ""  # the id of the shard, if the target is one
    senders: tuple[NodeId, ...] = ()  # the ends of a cut
    receivers: tuple[NodeId, ...] = ()
    repaired: set[NodeId] = field(default_factory=set)  # the nodes on which later steps have ended the fault

    @property
    def lasts(self) -> bool:
        """Whether the step has a duration. For example, a pause has a duration and a clock jump does not."""
        return self.step.action not in INSTANT

    @property
    def label(self) -> str:
        """The shard and slots on which an operation acts, or "" if its nodes describe it."""
        slots = self.step.options.slots
        return self.shard and f"{slots and f'{slots} to '}shard {self.shard}"

    @property
    def is_fault(self) -> bool:
        """Whether the step had an effect, other than repairing a fault."""
        return not self.why_no_effect and self.step.action not in REPAIRS


def why_no_effect(
    step: Step, nodes: Sequence[NodeId], states: Mapping[NodeId, NodeState], earlier: Sequence[StepDone]
) -> str:
    """Return why `step` cannot change anything on `nodes` now, or "" if it can.

    `states` has the state of every member of the cluster, and `earlier` the steps that have begun.
    """
    found = {states[node] for node in nodes if node in states}
    if not found:
        return "its target has no node"
    match step.action:
        case "kill" | "power_cut" | "drain" if found == {"stopped"}:
            return "its nodes were already down"
        case "pause" | "engine_kill" | "engine_hang" if "running" not in found:
            return "none of its nodes was running"
        case "start" if found <= {"running", "paused"}:
            return "none of its nodes was down"
        case "resume" if "paused" not in found:
            return "none of its nodes was paused"
        case "isolate" | "slow" if set(nodes) >= states.keys():
            return "it affects the links to other nodes, and its target includes every node"
        case "cut" if len(set(nodes)) == 1:
            return "`from` and `to` are the same node"
        case "clock_drift" if not step.options.percent and not any(_drifts(nodes, done) for done in earlier):
            return "the clocks already ran at true speed"
        case "heal" | "disk_heal" if not any(_repairs(step, nodes, done) for done in earlier):
            return "there was no such fault to end"
    return ""


def _drifts(nodes: Sequence[NodeId], fault: StepDone) -> bool:
    """Return whether `fault` still makes the clock of one of `nodes` drift."""
    is_drift = fault.step.action == "clock_drift" and fault.step.options.percent != 0
    return is_drift and fault.until_us is None and not fault.repaired.issuperset({*nodes} & {*fault.nodes})


def _repairs(step: Step, nodes: Sequence[NodeId], fault: StepDone) -> bool:
    """Return whether `step` ends at least a part of `fault`."""
    if fault.step.action not in REPAIRS[step.action] or fault.until_us is not None:
        return False
    # The other end of a faulty link may be any node.
    is_on_border = step.action == "heal" and fault.step.action != "cut"
    return is_on_border or not fault.repaired.issuperset({*nodes} & {*fault.nodes})


def ends_on_its_nodes(action: Action, fault: StepDone) -> bool:
    """Return whether a step with `action` ends `fault` on the nodes that it acts on."""
    kind = fault.step.action
    if fault.until_us is not None:
        return False
    spec, kills = ACTIONS[kind], ACTIONS[action].impact == "dead" and action != "drain"
    return (
        action == spec.repaired_by
        or (action == "start" and spec.impact == "dead" and not fault.is_running)
        or (kills and kind in ("pause", "engine_hang"))
        or (action, kind) in (("engine_kill", "engine_hang"), ("clock_drift", "clock_drift"))
    )


def is_repaired(fault: StepDone, members: Sequence[NodeId]) -> bool:
    """Return whether no part of `fault` is left. A link is repaired once one of its two ends is."""
    inside = set(fault.nodes) - fault.repaired
    others = set(members) - fault.repaired
    match fault.step.action:
        case "cut":
            senders, receivers = inside.intersection(fault.senders), inside.intersection(fault.receivers)
        case "isolate" | "slow":
            senders, receivers = inside, others - inside
        case "lossy":
            senders, receivers = inside, others
        case _:
            return not inside
    return not any(sender != receiver for sender in senders for receiver in receivers)


def outcome_of(step: Step, repetitions: Sequence[StepDone], times: int) -> StepOutcome:
    """Summarize the `repetitions` of a step that was to run `times` times.

    Each repetition must have an effect. If the target is drawn at random, one is enough, because the file
    cannot choose the nodes.
    """
    idle = [done for done in repetitions if done.why_no_effect]
    is_drawn = step.target is not None and step.target.kind in _DRAWN
    if not repetitions:
        status, detail = StepStatus.NOT_BEGUN, f"its trigger, {step.trigger}, did not fire in time"
    elif len(repetitions) < times:
        status, detail = StepStatus.UNFINISHED, f"only {len(repetitions)} of {times} repetitions began"
    elif idle and (not is_drawn or len(idle) == times):
        share = f"in {len(idle)} of {times} repetitions, " if times > 1 else ""
        status, detail = StepStatus.NO_EFFECT, share + idle[0].why_no_effect
    elif repetitions[0].why_missed:
        status, detail = StepStatus.TOO_LATE, repetitions[0].why_missed
    elif any(done.is_running for done in repetitions):
        status, detail = StepStatus.UNFINISHED, "it was still running at the end"
    elif failures := [done.undo_error for done in repetitions if done.undo_error]:
        status, detail = StepStatus.UNFINISHED, f"it could not be undone: {failures[-1]}"
    elif times > 1:
        status, detail = StepStatus.DONE, f"{times - len(idle)} of {times} repetitions"
    else:
        status, detail = StepStatus.DONE, " ".join(repetitions[0].nodes)
        if step.action in ("add_shard", "move_slots"):  # their nodes are all nodes
            detail = repetitions[0].label
    if status is not StepStatus.DONE and (errors := [done.error for done in repetitions if done.error]):
        detail += f" ({errors[-1]})"
    return StepOutcome(step.line, step.action, status, detail, step.optional, *_lateness(step, repetitions))


def _lateness(step: Step, repetitions: Sequence[StepDone]) -> tuple[int, str]:
    """Return the longest delay of any repetition in ms and a description of the delays, or (0, "")."""
    delays_us = [(done.late_us, done.took_us, done.overrun_us) for done in repetitions] or [(0, 0, 0)]
    late_us, took_us, overrun_us = map(max, zip(*delays_us, strict=True))
    texts = (
        (late_us, f"began {late_us // 1000:,} ms late"),
        (took_us, f"took {took_us // 1000:,} ms to apply"),
        (overrun_us, f"lasted {step.lasts_ms + overrun_us // 1000:,} ms instead of {step.lasts_ms:,}"),
    )
    found = [(delay_us // 1000, text) for delay_us, text in texts if delay_us > ON_TIME_US]
    return max((delay_ms for delay_ms, _ in found), default=0), ", ".join(text for _, text in found)
