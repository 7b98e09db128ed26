"""Schedule the steps of a scenario file: when each begins, what its target is, and when it is undone.

This is the only implementation of the step semantics defined in schema.py. The simulator and the live runner
each provide a `Scene` with a clock, a view of the cluster and the actions, and make no decisions about steps.
"""

import random
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from itertools import chain, takewhile
from typing import Protocol

from azimuth.cluster.az.topology import Topology
from azimuth.cluster.scenario.effects import (
    DISTURBING,
    PERSISTENT,
    UNDONE_BY,
    Applied,
    NodeState,
    Progress,
    StepDone,
    Undo,
    ends_on_its_nodes,
    is_repaired,
    outcome_of,
    why_no_effect,
)
from azimuth.cluster.scenario.result.verdict import StepOutcome
from azimuth.cluster.scenario.schema import (
    ACTIONS,
    APP_ZONE,
    MOVES_SLOTS,
    ROUTER,
    TARGETS,
    WHILE_RUNNING,
    Action,
    ClusterPart,
    Condition,
    Step,
    Target,
    times_of,
)
from azimuth.cluster.types import NodeId, ShardId

TRANSFER_US_MAX = 10_000_000  # a later change of primary is not attributed to a `transfer` step
PLANNING_US_MAX = 30_000_000  # an `empty` step that has begun no move lasts up to this much longer

_NO_PROGRESS: Mapping[Action, str] = {
    "transfer": "the primary did not change",
    **dict.fromkeys(MOVES_SLOTS, "no slot moved"),
    "add_shard": "the shard was not added",
    "remove_shard": "the shard was not removed",
    "replace": "no node was replaced",
    "drain": "the zone's nodes were not stopped",
    "upgrade": "no node was restarted",
    "replicas": "no replica was added or removed",
}
# These operations may have no effect that can be seen before they are finished.
_EFFECT_AT_END: Collection[Action] = ("replicas", "remove_shard", "drain")
# These operations involve every node, whatever their target.
_ON_ALL_NODES: Collection[Action] = ("add_shard", "rebalance", "move_slots")


def is_minority(topology: Topology, nodes: Collection[NodeId], azs: Collection[str]) -> bool:
    """Return whether `nodes`, which run in the zones `azs`, cannot serve once they are cut off from the rest.

    Without regions, that means less than half of the zones. With regions, zones hold unequal shares of the
    voters, so the voters of each shard are counted.
    """
    if not topology.regions:
        return 2 * len(azs) < len(topology.azs)
    return all(
        2 * sum(node.id in nodes for node in shard.nodes) < len(shard.nodes) for shard in topology.shards
    )


class Scene(Protocol):
    """The interface through which a scenario's steps observe a cluster and inject faults. The cluster may be
    simulated or real."""

    chance: random.Random  # for the random choices that a file leaves open
    is_azimuth: bool  # False for a comparison system

    @property
    def topology(self) -> Topology: ...
    @property
    def is_open(self) -> bool:
        """Whether the fault phase is still running. Afterwards no step begins or is undone."""

    def now_us(self) -> int: ...
    def after(self, delay_us: int, callback: Callable[[], None]) -> None: ...
    def watch(self, look: Callable[[], None]) -> None:
        """Schedule one call of `look` after this cluster's polling interval. Scenario steps use this to poll
        their conditions."""

    def serving(self) -> bool: ...
    def caught_up(self) -> bool: ...
    def primaries_of(self, shard: ShardId) -> Sequence[NodeId]:
        """Return the nodes that consider themselves the shard's primary."""

    def primary_of(self, shard: ShardId) -> NodeId | None:
        """Return the most advanced node that considers itself the shard's primary, or None."""

    def leader_of(self, shard: ShardId) -> NodeId | None: ...
    def node_states(self) -> Mapping[NodeId, NodeState]: ...
    def await_turn(self, step: Step, nodes: Sequence[NodeId]) -> None:
        """Wait for the earlier actions that must be finished before `step` acts on `nodes`, or is undone.

        Other steps may begin during this call, and during `act`, `cut`, `transfer` and an undo function.
        """

    def act(self, step: Step, nodes: Sequence[NodeId]) -> Applied:
        """Apply the step's action to `nodes`. Not used for `cut` and `transfer`."""

    def cut(self, step: Step, senders: Sequence[NodeId], receivers: Sequence[NodeId]) -> Undo: ...
    def transfer(self, step: Step, primary: NodeId) -> bool:
        """Ask `primary` for a planned failover, and return whether it accepted."""

    def note(self, step: Step, nodes: Sequence[NodeId]) -> None:
        """Log that `step` is about to act on `nodes`. Called once for each repetition of the step."""


class StepRunner:
    """A scheduler that starts each step when its trigger fires, undoes it after its `for_ms`, and records
    what it did."""

    def __init__(
        self, scene: Scene, steps: Sequence[Step], cluster: ClusterPart,
        app_shard: Callable[[], ShardId | None] = lambda: None,
        gather_primaries: Callable[[], None] = lambda: None,
    ) -> None:  # fmt: skip
        """`app_shard` returns the shard that the user's program has used most, or None. `gather_primaries` is
        called before a step with the target APP_ZONE."""
        self._gather_primaries = gather_primaries
        self._app_shard = app_shard
        self._scene = scene
        self._steps = steps
        self._cluster = cluster
        self._began = 0
        self.done: list[StepDone] = []  # every repetition so far, in the order in which they began
        self._repetitions: list[list[StepDone]] = [[] for _ in steps]
        self._followed: list[tuple[StepDone, Callable[[], Progress]]] = []  # actions that take time
        self._undo_errors: list[tuple[StepDone, Callable[[], str]]] = []
        self._over: set[int] = set()
        self._found: list[NodeId] = []  # the most recently resolved dynamic target
        self._lost_primaries: dict[ShardId, NodeId] = {}

    def missing(self) -> list[Step]:
        """Return the steps whose last repetition has not begun."""
        pairs = zip(self._steps, self._repetitions, strict=True)
        return [step for step, done in pairs if len(done) < times_of(step, self._cluster)]

    def is_over(self) -> bool:
        """Return whether every step has begun, has lasted its time, and has finished its operation."""
        numbers = range(len(self._steps))
        return all(map(self._is_step_over, numbers)) and not any(done.is_running for done in self.done)

    def outcomes(self) -> list[StepOutcome]:
        """Return the outcome of each step. Call it when the fault phase ends."""
        for done, progress in self._followed:
            self._update(done, progress())
        for done, undo_error in self._undo_errors:
            done.undo_error = undo_error()
        pairs = zip(self._steps, self._repetitions, strict=True)
        return [outcome_of(step, done, times_of(step, self._cluster)) for step, done in pairs]

    def start(self) -> None:
        """Schedule the steps, counting time from now. Call it when the workloads begin."""
        self._began = self._scene.now_us()
        for number, step in enumerate(self._steps):
            if step.trigger.at_ms is not None:
                self._schedule(self._began + step.trigger.at_ms * 1000, number)
        self._watch_next(0)

    def _watch_next(self, number: int) -> None:
        """Start polling the condition of step `number`, if that step exists and has one."""
        if number < len(self._steps) and self._steps[number].trigger.when is not None:
            self._poll(number)

    def _poll(self, number: int) -> None:
        if not self._scene.is_open:
            return
        trigger = self._steps[number].trigger
        if self._holds(trigger.when, number):
            self._schedule(self._scene.now_us() + trigger.after_ms * 1000, number)
        else:
            self._scene.watch(lambda: self._poll(number))

    def _holds(self, condition: Condition | None, number: int) -> bool:
        scene = self._scene
        match condition:
            case "serving":
                return scene.serving()
            case "caught_up":
                return scene.caught_up()
            case "primary_moved":
                return all(
                    any(node != lost for node in scene.primaries_of(shard))
                    for shard, lost in sorted(self._lost_primaries.items())
                    if self._exists(shard)
                )
            case "primaries_preferred" if not scene.is_azimuth:  # other systems have no preferred region
                return scene.serving()
            case "primaries_preferred":
                topology = scene.topology
                primaries = [topology.find(scene.primary_of(shard.id)) for shard in topology.shards]
                return all(node is not None and topology.regions.is_preferred(node.az) for node in primaries)
            case "operations_done":
                return not any(done.is_running for done in self.done)
            case "operation_running" | "slots_moving" | "upgrading" | "replicas_changing":
                return self._is_running(WHILE_RUNNING[condition], number)
            case _:
                return number == 0 or self._is_step_over(number - 1)

    def _is_running(self, actions: Collection[Action], number: int) -> bool:
        """Return whether the nearest step above step `number` with one of `actions` is in progress."""
        step = next(step for step in reversed(self._steps[:number]) if step.action in actions)
        for done, progress in self._followed:
            if done.step is step and done.is_running:
                now = progress()
                if not now.is_finished and (now.has_effect or step.action in _EFFECT_AT_END):
                    return True
        return False

    # -- running steps --

    def _schedule(self, due_us: int, number: int, repetition: int = 0, not_before_us: int = 0) -> None:
        delay_us = max(0, max(due_us, not_before_us) - self._scene.now_us())
        self._scene.after(delay_us, lambda: self._begin(number, repetition, due_us))

    def _begin(self, number: int, repetition: int, due_us: int) -> None:
        scene, step = self._scene, self._steps[number]
        if not scene.is_open:
            return
        if APP_ZONE in step.targets:
            self._gather_primaries()
        when = step.trigger.when
        is_late = when in WHILE_RUNNING and not repetition and not self._holds(when, number)
        done, undo = self.apply(step, repetition)
        done.late_us = done.began_us - due_us
        self._repetitions[number].append(done)
        if is_late:
            done.why_missed = f"{when} no longer held"
        # Nodes die as soon as a kill begins. Other faults are certain only once they have been applied.
        is_immediate = ACTIONS[step.action].impact == "dead" and not step.options.silent
        end_us = (done.began_us if is_immediate else scene.now_us()) + step.lasts_ms * 1000
        left_us = max(0, end_us - scene.now_us())
        if step.lasts_ms:
            scene.after(left_us, lambda: self._end(done, undo, end_us))
        if repetition + 1 < times_of(step, self._cluster):
            self._schedule(due_us + step.every_ms * 1000, number, repetition + 1, scene.now_us() + left_us)
            return
        scene.after(left_us, lambda: self._over.add(number))
        self._watch_next(number + 1)

    def _is_step_over(self, number: int) -> bool:
        """Return whether the time of step `number` has passed, and all its repetitions have been undone."""
        lasting = self._repetitions[number] if self._steps[number].lasts_ms else ()
        return number in self._over and all(done.until_us is not None for done in lasting)

    def apply(self, step: Step, repetition: int = 0) -> tuple[StepDone, Undo]:
        """Apply `step` now, regardless of its trigger. Returns its record, and the function that undoes
        it."""
        done, applied = self._act(step, repetition)
        done.took_us = self._scene.now_us() - done.began_us
        done.why_no_effect = applied.refusal or done.why_no_effect
        if not done.why_no_effect:
            self._follow_effect(done, applied)
        if applied.undo_error is not None:
            self._undo_errors.append((done, applied.undo_error))
        self._end_earlier(done)
        return done, applied.undo

    def _end(self, done: StepDone, undo: Undo, due_us: int) -> None:
        # On a busy machine, the command's checks before its first move can outlast the step.
        is_planning = (
            done.step.action == "empty" and done.is_running and done.why_no_effect and not done.error
        )
        if is_planning and self._scene.now_us() < due_us + PLANNING_US_MAX:
            self._scene.after(done.step.lasts_ms * 1000, lambda: self._end(done, undo, due_us))
        elif self._scene.is_open:
            self._scene.await_turn(done.step, done.nodes)
            undo()
            self._mark_over(done)
            done.overrun_us = (done.until_us or due_us) - due_us
            if done.step.action in UNDONE_BY:
                self._repair(UNDONE_BY[done.step.action], done.nodes, self.done)

    def _act(self, step: Step, repetition: int) -> tuple[StepDone, Applied]:
        if step.action == "transfer":
            assert step.target is not None
            return self._transfer(step, self._shard(step.target))
        if step.action == "cut":
            assert step.options.link_from is not None and step.options.link_to is not None
            # The ends of a cut do not change the target of `same`.
            senders = self._resolve(step.options.link_from, 0)
            receivers = self._resolve(step.options.link_to, 0)
            done = self._record(step, [*senders, *receivers])
            done.senders, done.receivers = tuple(senders), tuple(receivers)
            return done, Applied(self._scene.cut(step, senders, receivers))
        target = None if step.action in _ON_ALL_NODES else step.target
        nodes = self._all() if target is None else self._find(target, repetition)
        shard = self._shard(step.target) if step.target is not None and step.target.kind == "shard" else ""
        done = self._record(step, nodes)
        done.shard = shard
        return done, self._scene.act(replace(step, target=Target("shard", shard)) if shard else step, nodes)

    def _record(self, step: Step, nodes: Sequence[NodeId]) -> StepDone:
        """Record that `step` is about to act on `nodes`."""
        scene = self._scene
        scene.await_turn(step, nodes)
        hit: list[ShardId] = []
        if step.action in DISTURBING or step.action == "transfer":
            for shard in scene.topology.shards:
                primary = scene.primary_of(shard.id)
                if primary is not None and primary in nodes:
                    self._lost_primaries[shard.id] = primary
                    hit.append(shard.id)
        states = {ROUTER: self._router_state()} if step.is_on_router else scene.node_states()
        reason = why_no_effect(step, nodes, states, self.done)
        # A `heal` without a target applies to all links, so it lists no nodes.
        named = tuple(nodes) if step.target is not None or step.action in ("cut", "rebalance") else ()
        self.done.append(StepDone(scene.now_us(), None, step, named, tuple(hit), why_no_effect=reason))
        scene.note(step, nodes)
        return self.done[-1]

    def _router_state(self) -> NodeState:
        is_down = any(it.step.is_on_router and it.is_fault and it.until_us is None for it in self.done)
        return "stopped" if is_down else "running"

    def _transfer(self, step: Step, shard: ShardId) -> tuple[StepDone, Applied]:
        scene = self._scene
        primary = scene.primary_of(shard) if self._exists(shard) else None
        done = self._record(step, [] if primary is None else [primary])
        if primary is None:
            return done, Applied(refusal="the shard had no primary")
        if not scene.transfer(step, primary):
            return done, Applied(refusal=f"{primary} refused it, or had no replica that could take over")
        deadline_us = scene.now_us() + TRANSFER_US_MAX

        def progress() -> Progress:
            has_moved = self._exists(shard) and scene.primary_of(shard) not in (None, primary)
            return Progress(has_moved, has_moved or scene.now_us() >= deadline_us)

        return done, Applied(progress=progress)

    # -- effects --

    def _follow_effect(self, done: StepDone, applied: Applied) -> None:
        """Start polling a step whose effect is not certain yet."""
        if applied.progress is not None:
            done.is_running, done.why_no_effect = True, _NO_PROGRESS[done.step.action]
            self._followed.append((done, applied.progress))
            self._poll_progress(done, applied.progress)
        elif done.step.action in PERSISTENT:
            done.why_no_effect = "none of its nodes ran while it lasted"
            self._poll_nodes(done)

    def _poll_progress(self, done: StepDone, progress: Callable[[], Progress]) -> None:
        if not self._scene.is_open:
            return
        now = progress()
        self._update(done, now)
        if now.is_finished:
            self._followed = [each for each in self._followed if each[0] is not done]
        else:
            self._scene.watch(lambda: self._poll_progress(done, progress))

    def _update(self, done: StepDone, progress: Progress) -> None:
        done.error = progress.error
        if progress.has_effect:
            done.why_no_effect = ""
        if progress.is_finished and done.is_running:
            done.is_running = False
            # The nodes of a drained zone stay down, and `for_ms` brings moved slots back.
            if done.lasts and done.step.action != "drain" and done.step.for_ms is None:
                done.until_us = self._scene.now_us()

    def _poll_nodes(self, done: StepDone) -> None:
        if not self._scene.is_open or done.until_us is not None:
            return
        states = self._scene.node_states()
        if any(states.get(node) == "running" for node in done.nodes):
            done.why_no_effect = ""
        else:
            self._scene.watch(lambda: self._poll_nodes(done))

    def _end_earlier(self, done: StepDone) -> None:
        """Record the end of the earlier steps that `done` has repaired or superseded."""
        step = done.step
        earlier = [*takewhile(lambda each: each is not done, self.done)]
        self._repair(step.action, done.nodes if step.target is not None else self._all(), earlier)
        for each in earlier:
            if each.step.action == step.action == "replicas" and each.step.target == step.target:
                self._mark_over(each)
        if step.action == "clock_drift" and not step.options.percent:
            self._mark_over(done)

    def _repair(self, action: Action, nodes: Sequence[NodeId], faults: Sequence[StepDone]) -> None:
        """Record that `action` has acted on `nodes`, and end those of `faults` whose last part that was."""
        for fault in faults:
            if ends_on_its_nodes(action, fault):
                fault.repaired.update(nodes)
                if is_repaired(fault, self._all()):
                    self._mark_over(fault)

    def _mark_over(self, done: StepDone) -> None:
        done.until_us, done.is_running = done.until_us or self._scene.now_us(), False

    # -- targets ---------------------------------------------------------------------------------------

    def _find(self, target: Target, repetition: int) -> list[NodeId]:
        found = self._resolve(target, repetition)
        if TARGETS[target.kind].found:
            self._found = found
        return found

    def _resolve(self, target: Target, repetition: int) -> list[NodeId]:
        scene, chance = self._scene, self._scene.chance
        topology, azs = scene.topology, list(scene.topology.azs)
        regions = topology.regions
        domains = [region.azs for region in regions.each] or [(az,) for az in azs]  # that fail as a whole
        match target.kind:
            case "primary" | "primary_az" | "primary_region" | "replica" | "shard" if not self._exists(
                self._shard(target)
            ):
                return []
            case "az":
                return self._in_azs([target.name])
            case "node":
                return [node for node in scene.node_states() if node == target.name]
            case "all":
                return self._all()
            case "router":
                return [ROUTER]
            case "primary":
                return [self._primary(target)]
            case "primary_az":
                return self._in_azs([topology.node(self._primary(target)).az])
            case "region":
                return self._in_azs(regions.named(target.name).azs)
            case "primary_region":
                return self._in_azs(regions.named(regions.of(topology.node(self._primary(target)).az)).azs)
            case "replica":
                primary = scene.primary_of(shard := self._shard(target))
                others = [node for node in self._serving(shard) if node != primary]
                return [chance.choice(others)] if others else []
            case "minority":
                return self._in_azs([*chain(*chance.sample(domains, (len(domains) - 1) // 2))])
            case "majority":
                return self._in_azs([*chain(*chance.sample(domains, len(domains) // 2 + 1))])
            case "random_az":
                return self._in_azs([chance.choice(azs)])
            case "random_node":
                return [chance.choice(self._all())]
            case "each_az":
                return self._in_azs([azs[repetition % len(azs)]])
            case "shard":
                return [node.id for node in topology.shard(self._shard(target)).nodes]
            case _:
                return self._found

    def _exists(self, shard: ShardId) -> bool:
        """Return whether `shard` has been added, and has not been removed."""
        return any(it.id == shard for it in self._scene.topology.shards)

    def _shard(self, target: Target) -> ShardId:
        return target.shard_in(self._scene.topology, self._app_shard())

    def _primary(self, target: Target) -> NodeId:
        """Return the primary of the shard that `target` names, or else its leader, or else its first node."""
        scene, shard = self._scene, self._shard(target)
        node = scene.topology.find(scene.primary_of(shard) or scene.leader_of(shard))  # None if just removed
        return self._serving(shard)[0] if node is None else node.id

    def _all(self) -> list[NodeId]:
        return [node.id for node in self._scene.topology.nodes]

    def _serving(self, shard: ShardId) -> list[NodeId]:
        return [node.id for node in self._scene.topology.shard(shard).nodes if not node.journal_only]

    def _in_azs(self, azs: Sequence[str]) -> list[NodeId]:
        return [node.id for node in self._scene.topology.nodes if node.az in azs]
