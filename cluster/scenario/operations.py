"""Maps the steps of a scenario to the operator's commands (cluster/operations/), in the simulator and on real
nodes alike.

A command that fails is repeated until it succeeds, as an operator would do. So each function here states a
goal, and does nothing if that has been reached.
"""

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Final, Protocol

from azimuth.cluster.az.topology import SlotRange, Topology
from azimuth.cluster.operations import progress
from azimuth.cluster.operations.drain import drain, undrain
from azimuth.cluster.operations.platform import Platform
from azimuth.cluster.operations.replace_node import replace_node
from azimuth.cluster.operations.scaling import scale_replicas
from azimuth.cluster.operations.shards import add_shard, remove_shard
from azimuth.cluster.scenario.effects import Applied, Progress, Undo
from azimuth.cluster.scenario.schema import Step
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.slot_moves.operations.move_slots import (
    MoveProgress,
    move_slots,
    read_owners,
    rebalance_slots,
)
from azimuth.cluster.types import NodeId, ShardId

POLL_S: Final = 0.02


class Job(Protocol):
    """A command that runs in the background, and is repeated until it succeeds."""

    is_done: bool
    error: str  # of the last attempt

    def kill(self) -> None:
        """End the command at its next request, without letting it clean up."""


class CommandRunner(Protocol):
    """The parts of running a command that differ between the simulator and real nodes."""

    def run(self, name: str, operation: Callable[[Platform], object]) -> Job:
        """Start `operation` as the command `name`, such as "shard add"."""

    def upgrade(self, platform: Platform, on_progress: progress.Progress) -> None:
        """Choose a release and an engine, and upgrade every node to them."""

    def allow_start(self, nodes: Sequence[NodeId]) -> None:
        """End the faults that keep `nodes` down."""


class _Superseded(Exception):
    """Raised to end a command whose goal a later step has changed."""


class _Operation:
    """The command of one step, and its progress over all attempts."""

    def __init__(
        self, runner: CommandRunner, name: str, work: _Work, supersedes: _Operation | None = None
    ) -> None:
        """Start `work`. The operation that it `supersedes` first ends its current change."""
        self.has_effect = False
        self._has_slots_to_move = False
        self.interruptions = 0
        self._runner, self._name, self._work, self._earlier = runner, name, work, supersedes
        self._later: _Operation | None = None  # the operation that supersedes this one
        self._is_cancelled = False
        self._attempts_running = 0
        if supersedes is not None:
            supersedes._later = self
        self._job = runner.run(name, self._attempt)

    def _attempt(self, platform: Platform) -> None:
        self._attempts_running += 1
        try:
            while self._earlier is not None and self._earlier._attempts_running:
                platform.clock.sleep(POLL_S)
            with suppress(_Superseded):
                self.end_if_superseded()
                self._work(self, platform)
                self.note_effect(self._has_slots_to_move)  # they may have arrived between two attempts
        finally:
            self._attempts_running -= 1

    @property
    def is_finished(self) -> bool:
        return self._job.is_done or self._is_cancelled

    def progress(self) -> Progress:
        is_finished = self.is_finished  # first, because the command may run in another thread
        return Progress(self.has_effect, is_finished, self._job.error)

    def undo_error(self) -> str:
        """Return the error of the last attempt at the operation that supersedes this one, or ""."""
        return "" if self._later is None else self._later.progress().error

    def end_if_superseded(self) -> None:
        if self._later is not None:
            raise _Superseded

    def note_effect(self, has_effect: bool = True) -> None:
        self.has_effect = self.has_effect or has_effect

    def on_slots_moved(self, moves: MoveProgress) -> None:
        self.note_effect(moves.has_started)
        self._has_slots_to_move |= moves.total_slots > 0

    def interrupt(self) -> None:
        self.interruptions += 1
        self._job.kill()

    def resume(self) -> None:
        self.interruptions -= 1
        if not (self.interruptions or self.is_finished):
            self._job = self._runner.run(self._name, self._attempt)

    def cancel(self) -> None:
        self._is_cancelled = True
        self._job.kill()


_Work = Callable[[_Operation, Platform], object]


class StepOperations:
    """The operations of one run."""

    def __init__(self, runner: CommandRunner) -> None:
        self._runner = runner
        self.drained: set[NodeId] = set()  # the nodes that a `drain` step keeps down once they have stopped
        self._all: list[_Operation] = []
        self._addition: _Operation | None = None  # the last
        self._scalings: dict[ShardId, _Operation] = {}  # the last of each shard
        self._emptyings: list[tuple[_Operation, set[ShardId]]] = []  # with the shards that get no slots

    def begin(self, step: Step, nodes: Sequence[NodeId], topology: Topology) -> Applied:
        """Start the operation of `step` on `nodes`. If its target is a shard, the target must have its id."""
        shard = ShardId("" if step.target is None else step.target.name)
        match step.action:
            case "interrupt":
                return self._interrupt()
            case _ if not nodes:
                return Applied(refusal="its target has no node")
            case "empty":
                return self._empty(shard, topology)
            case "drain":
                return self._drain(topology.node(nodes[0]).az, nodes)
            case "upgrade":
                operation = self._start("upgrade", self._upgrade)
            case "replicas":
                before = sum(not (it.journal_only or it.joining) for it in topology.shard(shard).nodes) - 1
                work = partial(_scale_replicas, shard, before, step.options.count)
                operation = self._scalings[shard] = self._start("replica", work, self._scalings.get(shard))
            case "add_shard":
                operation = self._addition = self._start(
                    "shard add", partial(_add_shard, shard, self._addition)
                )
            case "remove_shard":
                operation = self._start("shard remove", partial(_remove_shard, shard))
            case "rebalance":
                operation = self._start("slots rebalance", partial(_rebalance, []))
            case "move_slots":
                slots = [parse_slot_range(text) for text in step.options.slots.split()]
                operation = self._start("slots move", partial(_move, slots, shard))
            case "replace":
                operation = self._start("node replace", partial(_replace, nodes))
            case _:
                raise AssertionError(f"{step.action} is not an operation")
        return Applied(progress=operation.progress)

    def _start(self, name: str, work: _Work, supersedes: _Operation | None = None) -> _Operation:
        self._all.append(operation := _Operation(self._runner, name, work, supersedes))
        return operation

    def _interrupt(self) -> Applied:
        unfinished = [it for it in self._all if not it.is_finished]
        if all(it.interruptions for it in unfinished):
            return Applied(refusal="no operation was running")
        return Applied(_interrupt_each(unfinished))

    def _empty(self, shard: ShardId, topology: Topology) -> Applied:
        # Shards that are emptied at the same time must not give their slots to each other.
        others = [(it, shards) for it, shards in self._emptyings if not it.is_finished]
        without = {shard}.union(*(shards for _, shards in others))
        if all(it.id in without for it in topology.shards):
            return Applied(refusal="there is no other shard to take the slots")
        for other, shards in others:
            shards.add(shard)
            _interrupt_each([other])()
        slots: list[SlotRange] = []

        def move_away(operation: _Operation, platform: Platform) -> None:
            if not slots:
                with platform.admin() as admin:
                    slots.extend(read_owners(platform, admin).slots_of(shard))
            if slots:
                _rebalance(
                    [it.id for it in platform.topology.shards if it.id in without], operation, platform
                )
                operation.note_effect()

        def move_back() -> None:
            emptying.cancel()
            for other, shards in self._emptyings:
                if shard in shards and len(shards) > 1 and not other.is_finished:
                    shards.discard(shard)
                    _interrupt_each([other])()
            self._start("slots move", partial(_move, slots, shard), emptying)

        self._emptyings.append((emptying := self._start("slots rebalance", move_away), without))
        return Applied(move_back, progress=emptying.progress, undo_error=emptying.undo_error)

    def _drain(self, az: str, nodes: Sequence[NodeId]) -> Applied:
        def stop_zone(operation: _Operation, platform: Platform) -> None:
            drain(platform, az, _ignore)
            operation.note_effect()

        def start_zone() -> None:
            self.drained.difference_update(nodes)
            self._runner.allow_start(nodes)
            # A scenario's clients reconnect immediately.
            self._start("az undrain", lambda _, it: undrain(it, az, _ignore, reconnect_s=0), draining)

        self.drained.update(nodes)
        draining = self._start("az drain", stop_zone)
        return Applied(start_zone, progress=draining.progress, undo_error=draining.undo_error)

    def _upgrade(self, operation: _Operation, platform: Platform) -> None:
        # The first report of a part comes when the upgrade begins with its first node.
        self._runner.upgrade(platform, lambda text: operation.note_effect(isinstance(text, progress.Part)))


def _interrupt_each(operations: Sequence[_Operation]) -> Undo:
    """Kill the commands of `operations`, and return the function that runs them again."""
    for operation in operations:
        operation.interrupt()

    def resume() -> None:
        for operation in operations:
            operation.resume()

    return resume


def _ignore(text: str) -> None:
    """Discard a progress report."""


def _rebalance(without: Sequence[ShardId], operation: _Operation, platform: Platform) -> None:
    rebalance_slots(platform, without, report=operation.on_slots_moved)


def _move(slots: Sequence[SlotRange], to: ShardId, operation: _Operation, platform: Platform) -> None:
    with platform.admin() as admin:
        move_slots(platform, admin, slots, to, report=operation.on_slots_moved)


def _add_shard(shard: ShardId, earlier: _Operation | None, operation: _Operation, platform: Platform) -> None:
    def on_progress(text: str) -> None:
        operation.note_effect(any(it.id == shard for it in platform.topology.shards))

    while earlier is not None and not earlier.is_finished:  # shard ids must increase
        platform.clock.sleep(POLL_S)
    add_shard(platform, on_progress, shard_id=shard)
    operation.note_effect()


def _remove_shard(shard: ShardId, operation: _Operation, platform: Platform) -> None:
    remove_shard(platform, shard, _ignore)
    operation.note_effect()


def _replace(nodes: Sequence[NodeId], operation: _Operation, platform: Platform) -> None:
    def on_progress(text: str) -> None:
        operation.note_effect(any(it.joining for it in platform.topology.nodes))

    for node in nodes:
        if platform.saved_topology.find(node) is not None:  # otherwise an earlier attempt has replaced it
            replace_node(platform, node, on_progress)
            operation.note_effect()


def _scale_replicas(
    shard: ShardId, before: int, count: int, operation: _Operation, platform: Platform
) -> None:
    def on_changed() -> None:
        operation.note_effect()
        operation.end_if_superseded()

    scale_replicas(platform, shard, count, _ignore, cancel_opposite=True, on_changed=on_changed)
    operation.note_effect(before != count)  # a failed attempt may have made the change
