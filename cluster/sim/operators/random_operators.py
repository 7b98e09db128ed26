"""Runs the commands that a seed has planned, and checks their results.

36. **Exit code 0 means that the goal was reached** (commands.py).
37. **Repeating a command finishes it**: after the healing, the commands that `status` names finish all
    unfinished operations, dead members can be replaced, and each operator's last failed command succeeds.
38. **Shared state agrees**: all nodes end with the last members, slots and users, and the acknowledged
    functions.
"""

import random
from collections import Counter, deque
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Final

from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.find_unfinished import unfinished_operations
from azimuth.cluster.operations.unfinished import Unfinished
from azimuth.cluster.raft.messages import HardState
from azimuth.cluster.scenario.workloads.history import Violation
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.invariants.lease_changes import watch_lease
from azimuth.cluster.sim.invariants.shared_state import SharedStateCheck
from azimuth.cluster.sim.invariants.slot_log import slot_mask
from azimuth.cluster.sim.kernel.config import OPERATORS_MAX, PlannedCommand
from azimuth.cluster.sim.machine.process import Ending, Machine
from azimuth.cluster.sim.operators.choices import Choices, name_of
from azimuth.cluster.sim.operators.collisions import Collisions, Run
from azimuth.cluster.sim.operators.commands import Command, Commands, can_place
from azimuth.cluster.sim.operators.meetings import meeting_mark
from azimuth.cluster.sim.operators.outdated_nodes import OutdatedNodes
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform, give_file
from azimuth.cluster.sim.operators.process import KILLED, CommandProcess
from azimuth.cluster.sim.operators.runner import Operators
from azimuth.cluster.sim.operators.stale_requests import StaleRequests
from azimuth.cluster.sim.operators.wrong_files import (
    check_sync,
    files_of_other_cluster,
    files_with_wrong_addresses,
)
from azimuth.cluster.sim.preload import Go
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import ShardId, Term

FALSE_SUCCESS: Final = "false_success"
MEETING_US: Final = 100_000  # a command that starts this soon after another's end has met it
OUTAGE_US: Final = 300_000
GRACE_US: Final = 1_000_000  # for the commands that still run at the healing
COMMAND_US: Final = 60_000_000
SETTLE_US: Final = 1_000_000
ATTEMPTS_MAX: Final = 4


class RandomOperators:
    def __init__(self, operators: Operators, go: Go) -> None:
        sim = self._sim = operators.sim
        self._operators, self._go = operators, go
        self._choices = Choices(sim)
        self._collisions = Collisions(sim, self._choices, self._start_rival)
        self._stale_requests = StaleRequests(operators)
        self._outdated_nodes = OutdatedNodes(sim, self._stale_requests, self._kill_moves)
        self._fault_ends: dict[int, Undo] = {}  # for the planned command of each operator
        self._shared = SharedStateCheck(sim)
        self._surviving_libraries: set[str] = set()  # unacknowledged, but on a shard that was not lost
        self._runs: list[Run] = []
        self._directories = {0: operators.directory}
        self._directories |= {it: Directory(f"operator{it}", sim.topology) for it in range(1, OPERATORS_MAX)}
        self._queues: dict[int, deque[PlannedCommand]] = {}  # of the operators that are still working
        for planned in sim.config.commands:
            self._queues.setdefault(planned.operator, deque()).append(planned)
        assert sim.safety is not None
        sim.safety.on_committed.add(lambda shard, entry: self._poll_goals())
        sim.on_topology_changed.add(self._poll_goals)
        if sim.config.short_lease_percent:
            sim.safety.on_node_created.add(watch_lease)

    def check_other_cluster(self) -> None:
        """Check that another cluster's commands are refused. Call this before faults upgrade any node."""
        for file in files_of_other_cluster(self._sim):
            check_sync(self._operators, file, self._await)

    # -- under faults --

    def start(self) -> None:
        sim, check = self._sim, self._operators.check
        if sim.config.node_files == "edited":  # until the logs have the owners of slots, the files decide
            self._go(COMMAND_US, lambda: all(check.record_of(it).first_owners for it in sim.shards))
            for machine in sim.machines_in_order:
                give_file(machine, machine.configured)
        self._stale_requests.start()
        for operator in list(self._queues):
            self._schedule_next(operator)

    def are_idle(self) -> bool:
        return not self._queues

    def _schedule_next(self, operator: int) -> None:
        self._fault_ends.pop(operator, nothing)()
        if queue := self._queues.get(operator):
            planned = queue.popleft()
            self._sim.world.after(planned.delay_us, partial(self._continue, planned, None))
        else:
            self._queues.pop(operator, None)

    def _continue(self, planned: PlannedCommand, lines: list[str] | None) -> None:
        """Run the remaining `lines` of `planned` in turn, or choose them first."""
        if lines is None:
            lines = self._choices.choose(planned.kind, random.Random(planned.pick))
            self._fault_ends[planned.operator] = self._outdated_nodes.begin(lines)
        if lines and planned.operator in self._queues:
            run = self._start(lines[0], self._directories[planned.operator], planned)
            run.process.on_exit.add(partial(self._after, run, planned, lines[1:]))
        else:
            self._schedule_next(planned.operator)

    def _kill_moves(self) -> None:
        for run in [it for it in self._runs if it.line.startswith("slots") and it.process.is_alive]:
            run.process.kill()

    def _after(self, run: Run, planned: PlannedCommand, lines: list[str]) -> None:
        """Continue with `lines` after the end of `run`. An abandoned command is repeated or undone first."""
        if planned.interruption == "abandoned" and run.process.error == KILLED:
            rng = run.process.rng
            line, rivals = rng.choice(((run.line, 1), (run.line, 2), (self._choices.undo(run.line, rng), 0)))
            go_on = partial(self._continue, replace(planned, interruption="none"), [line, *lines])
            self._collisions.run_rivals(run, rivals, go_on)
        else:  # Without a delay, one outage would make all remaining commands fail at once.
            delay_us = 0 if self._sim.all_serve() else OUTAGE_US
            self._sim.world.after(delay_us, partial(self._continue, planned, lines))

    def _parse(self, line: str, directory: Directory) -> Command:
        return Commands(self._operators, directory, self._shared).parse(line)

    def _start(self, line: str, directory: Directory, planned: PlannedCommand | None = None) -> Run:
        sim, name = self._sim, name_of(line)
        process = CommandProcess(sim, f"{directory.name} `{line}`", planned)
        run = Run(line, self._parse(line, directory), directory, process)
        for other in self._runs:
            if sim.world.now < other.ended_us + MEETING_US:
                sim.trace.marks[meeting_mark(name, name_of(other.line))] += 1
        self._runs.append(run)
        self._poll_goals()
        process.on_exit.add(partial(self._on_exit, run))
        process.on_step.add(self._poll_goals)
        self._collisions.arrange(run)
        self._operators.start(process, name, run.command.run, directory)
        return run

    def _start_rival(self, line: str, run: Run) -> Run | None:
        busy = [it.directory for it in self._runs if it.process.is_alive or it is run]
        free = [it for it in self._directories.values() if it not in busy]
        return self._start(line, run.process.rng.choice(free)) if free and self._queues else None

    def _poll_goals(self) -> None:
        for run in self._runs:
            if not run.was_reached and run.ended_us > self._sim.world.now:
                run.was_reached = run.command.is_reached()

    def _on_exit(self, run: Run) -> None:
        self._poll_goals()
        run.ended_us = self._sim.world.now
        if not run.process.error:
            self._sim.trace.marks[f"succeeded:{name_of(run.line)}"] += 1
            if not run.was_reached:
                self._sim.violate(
                    Violation(FALSE_SUCCESS, "", f"{run.process.name} has not reached its goal (36)")
                )

    # -- after the healing --

    def finish(self) -> str:
        """Finish all operations in the healed cluster. Returns the first failure, or ""."""
        self._queues.clear()
        self._go(GRACE_US, lambda: not any(run.process.is_alive for run in self._runs))
        self._operators.kill_all()
        failed = {run.directory: run.line for run in self._runs if run.process.error}
        if failure := self._retry(self._finish_unfinished):
            return failure
        for directory, line in failed.items():
            if failure := self._retry(partial(self._repeat, line, directory)):
                return failure
        return self._retry(self._finish_unfinished)

    def _retry(self, attempt: Callable[[], str]) -> str:
        """Call `attempt` until it returns no failure. The cluster may need some time to recover first."""
        for _ in range(ATTEMPTS_MAX):
            self._replace_unusable_files()
            self._sim.start_stopped_members()
            self._go(SETTLE_US, self._all_nodes_serve)
            if not (failure := attempt()):
                return ""
            self._go(SETTLE_US, lambda: False)
        return f"{failure}, although everything is healed (37)"

    def _replace_unusable_files(self) -> None:
        """Copy the current cluster.toml over each one whose nodes have all left, as the commands advise."""
        for directory in self._directories.values():
            if all(
                it.gone or directory.topology.find(it.id) != it.spec for it in self._sim.machines_in_order
            ):
                directory.topology = self._sim.topology

    def _all_nodes_serve(self) -> bool:
        members = self._sim.machines_in_order
        return self._sim.all_serve() and all(it.gone or (it.node and it.node.settled) for it in members)

    def _await(self, process: CommandProcess) -> str:
        if not self._go(COMMAND_US, lambda: not process.is_alive):
            process.kill()
        self._go(0, lambda: False)
        return process.error and f"{process.name} fails ({process.error})"

    def _run(self, line: str, directory: Directory) -> str:
        """Run `line` to its end. Returns its failure, or ""."""
        return self._await(self._start(line, directory).process)

    def _repeat(self, line: str, directory: Directory) -> str:
        is_possible = self._parse(line, directory).is_possible
        return self._run(line, directory) if is_possible else ""

    def _finish_unfinished(self) -> str:
        sim, failures = self._sim, list[str]()
        for directory in self._directories.values():
            done: list[Unfinished] = []
            while found := next((it for it in self._read_status(directory) if it not in done), None):
                done.append(found)
                failures += self._follow_advice(found, directory)
            failures += [
                f"`status` says that {it.description}" for it in done and self._read_status(directory)
            ]
        for machine in [it for it in sim.machines_in_order if it.gone]:
            failures.append(self._remove_or_replace(machine))
        failures += [f"`status` does not say that {goal.description}" for goal in sim.goals.values()]
        return next(filter(None, failures), "")

    def _remove_or_replace(self, lost: Machine) -> str:
        """Make a `lost` member leave its shard. Returns the failure, or ""."""
        others, directory = (
            [it for it in self._sim.members_of(lost.shard) if it is not lost],
            self._directories[0],
        )
        engines = Counter[str](it.az for it in others if not it.spec.journal_only)
        is_removable = not lost.spec.journal_only and can_place(engines) and all(it.alive for it in others)
        if (
            is_removable
            and self._sim.config.seed % 2
            and (failure := self._run(f"replica remove {lost.shard}", directory))
        ):
            return failure
        return "" if lost.id in self._sim.removed else self._run(f"node replace {lost.id}", directory)

    def _read_status(self, directory: Directory) -> list[Unfinished]:
        def read(platform: SimPlatform) -> None:
            found.extend(
                unfinished_operations(platform, ask(platform.topology, platform.admin(), platform.node_ids()))
            )

        found, process = list[Unfinished](), CommandProcess(self._sim, f"{directory.name} `status`")
        self._operators.start(process, "status", read, directory)
        assert not self._await(process), process.error
        return sorted(found, key=lambda it: it.shard is None)

    def _follow_advice(self, found: Unfinished, directory: Directory) -> Iterator[str]:
        """Run the commands that `status` names for `found`, and yield their failures. A change is cancelled
        if it may depend on a member that is lost for ever, and so is a drain."""
        members = [] if found.shard is None else self._sim.members_of(found.shard)
        is_blocked = (found.shard is None and "rebalance" not in found.finish) or any(
            it.gone for it in members
        )
        for line in (found.undo if is_blocked and found.undo else found.finish).split(" && "):
            failure = self._run_with_replicas(command := line.removeprefix("azimuth "), directory)
            is_force_advised = (
                f"`{line} --force`" in failure
            )  # rightly, because all commands have been killed
            yield self._run(f"{command} --force", directory) if is_force_advised else failure

    def _run_with_replicas(self, line: str, directory: Directory) -> str:
        """Run `line`, and add the replicas that it rightly asks for. An unfinished upgrade needs that if a
        shard's last replica was removed meanwhile. Returns the failure, or ""."""
        failure = self._run(line, directory)
        for shard in self._sim.shards:
            engines = sum(not it.spec.journal_only for it in self._sim.members_of(shard))
            if engines == 1 and f"run `azimuth replica add {shard}` first" in failure:
                failure = self._run(f"replica add {shard}", directory) or self._run(line, directory)
        return failure

    def check_wrong_files(self) -> None:
        """Check that `node sync` corrects wrong addresses. All nodes must know the last members."""
        for file in files_with_wrong_addresses(self._sim):
            check_sync(self._operators, file, self._await)

    def choose_losses(self) -> list[ShardId]:
        """Return the shards that lose all their disks at the end of the run, one after another."""
        sim, rng = self._sim, random.Random(f"lost shards {self._sim.config.seed}")
        shard = rng.choice([sim.shards[0], rng.choice(sim.shards)])
        return [shard] * rng.choice((1, 1, 2)) if sim.config.loses_a_shard else []

    def lose_shard(self, shard: ShardId) -> str:
        """Wipe all disks of `shard`, and let each operator accept that beside another command. Returns the
        first failure, or "". The clients must have ended, because their histories allow no loss."""
        sim, rng = self._sim, random.Random(f"lost shard {self._sim.config.seed} {self._sim.world.now}")
        others = [it for it in sim.machines_in_order if it.shard != shard]
        if not others or shard in sim.removed:
            return ""
        changes_members = rng.random() < 0.3  # in both logs, whose member lists then compete
        if changes_members and (failure := self._replace_member(shard, rng)):
            return failure
        reconnect = self._load_library_partly(shard, rng)
        sim.trace.fault(f"shard {shard} loses all its disks")
        self._wipe(shard)
        self._operators.check.unaccepted_losses[shard] = sim.world.now
        self._shared.on_log_lost(shard, needs_login=sim.setup.users)
        reconnect()
        sim.start_stopped_members()
        if rng.random() < 0.3:  # they have the state that the lost shard needs
            sim.world.after(rng.randrange(2 * SETTLE_US), sim.faults.kill(others, lose_unsynced=True))
        self._go(MEETING_US, lambda: False)
        self._stale_requests.repeat_acceptances()
        self._go(rng.randrange(SETTLE_US // 2), lambda: False)
        line, self._runs = f"shard accept-loss {shard}", [it for it in self._runs if "function" in it.line]
        for planned in {it.operator: it for it in sim.config.commands}.values():
            self._queues[planned.operator] = deque([planned])
            self._continue(planned, [line] if not planned.operator or rng.random() < 0.5 else [])
        self._go(2 * SETTLE_US, self.are_idle)
        self._queues.clear()
        self._operators.kill_all()

        def accept() -> str:
            return (
                "" if sim.primary_of(shard) or shard in sim.removed else self._run(line, self._directories[0])
            )

        failure = self._retry(accept) or self.finish()
        return failure or (self._replace_member(shard, rng) if changes_members else "")

    def _replace_member(self, shard: ShardId, rng: random.Random) -> str:
        """Replace a random member of `shard`, if it still exists. Returns the failure, or ""."""
        if not (members := self._sim.members_of(shard)):
            return ""
        failure = self._retry(
            partial(self._repeat, f"node replace {rng.choice(members).id}", self._directories[0])
        )
        self._go(MEETING_US, lambda: False)  # the other shards store the new members
        return failure

    def _wipe(self, shard: ShardId) -> None:
        """Stop the nodes of `shard`, empty their disks, and make the checkers expect a new log."""
        sim = self._sim
        for machine in (it for it in sim.machines.values() if it.shard == shard):
            machine.is_stopped = True
            machine.end(Ending.POWER)
            machine.wipe()
        self._go(MEETING_US, lambda: False)  # its last messages arrive
        assert sim.safety is not None
        sim.safety.begin_log(sim.topology.shard(shard))
        sim.owners.accept_loss(shard)

    def revert_disks(self) -> str:
        """Restart a shard that has received slots from copies of its first disks, and accept the loss of
        those slots' keys. Returns the failure, or "". Only a shard with its first members has such copies."""
        sim, rng = self._sim, random.Random(f"reverted disks {self._sim.config.seed}")
        shards = [
            shard
            for shard in sim.shards[1:]
            if self._operators.check.record_of(shard).ownership.moved_to(shard)
            and sim.members_of(shard) == [it for it in sim.machines.values() if it.shard == shard]
            and len({it.configured.shard(shard).nodes for it in sim.members_of(shard)}) == 1
        ]
        if not shards:
            return ""
        shard = rng.choice(shards)
        sim.trace.fault(f"shard {shard} starts from its first disks")
        self._wipe(shard)
        self._shared.on_log_lost(shard, needs_login=False)  # those disks are older than the users
        log = sim.owners.log_of(shard)
        log.is_reverted = True
        for machine in sim.members_of(shard):
            machine.create_empty_log(HardState(Term(1), None))
            assert sim.safety is not None
            sim.safety.on_first_disk_restored(machine.id)
        sim.start_stopped_members()
        if not self._go(COMMAND_US, lambda: not log.awaits_owners):
            return f"shard {shard} does not learn the owners of slots after a start from its first disks"
        self._go(OUTAGE_US, lambda: False)
        log.is_reverted = False
        failure = self._retry(partial(self._run, f"shard accept-loss {shard}", self._directories[0]))
        is_complete = log.last.owned == sim.owners.slots_of(shard)
        return failure or ("" if is_complete else f"shard {shard} lacks slots after `accept-loss` (36)")

    def _load_library_partly(self, lost: ShardId, rng: random.Random) -> Undo:
        """Load a library that one of the shards misses, if a third one will survive the loss of the shard
        `lost`. Returns the function that reconnects the outdated shard."""
        sim, name = self._sim, f"partly{self._sim.world.now}"
        if len(sim.shards) < 3 or lost != sim.shards[0]:
            return nothing
        outdated, current = rng.sample(sim.shards[1:], 2)
        self._run("function load name0", self._directories[0])
        reconnect = sim.faults.isolate(sim.members_of(outdated))
        # Another shard would send the command again after the loss.
        run = self._start(f"function load {name} {lost}", self._directories[0])
        assert sim.safety is not None
        stream = sim.safety.shards[current].stream
        if self._go(OUTAGE_US, lambda: name.encode() in stream):
            self._surviving_libraries.add(name)
        self._operators.kill_all()
        self._runs.remove(run)  # a repetition would hide its loss
        return reconnect

    def describe_differences(self) -> str:
        """Describe a node whose members, slots, users or functions are wrong (invariant 38), or return ""."""
        users, first = self._shared.users, None
        for machine in self._sim.machines_in_order:
            if not isinstance(node := machine.node, AzimuthNode):
                continue
            if users and node.inner.users.access != users[max(users)]:
                return f"{machine.id} lacks the last users (38)"
            if {it.id for it in node.inner.topology.nodes} != {it.id for it in self._sim.topology.nodes}:
                return f"{machine.id} knows the wrong members (38)"
            roster = node.inner.roster
            if roster.changed_members_version > roster.version_at(node.raft.membership_index):
                return f"{machine.id} has a member list of a lost log, which can hide later changes (38)"
            if slot_mask(node.inner.shard_map.slots_of(machine.shard)) != self._sim.owners.slots_of(
                machine.shard
            ):
                return f"{machine.id} is wrong about the slots of its shard (38)"
            if node.engine is not None:
                names = {name.decode() for name in node.engine.libraries()}
                first = names if first is None else first
                if names != first or any(
                    (name in names) != exists for name, exists in self._known_libraries()
                ):
                    return f"{machine.id} has the wrong libraries {sorted(names)} (38)"
        return ""

    def _known_libraries(self) -> Iterator[tuple[str, bool]]:
        """Yield each library whose state an acknowledged command determines, and whether it exists."""
        yield from ((name, True) for name in self._surviving_libraries)
        for run in (it for it in self._runs if it.line.startswith("function")):
            _, verb, name = run.line.split()
            undo = f"function {'delete' if verb == 'load' else 'load'} {name}"
            opposite = [other for other in self._runs if other.line == undo]
            is_last = all(not it.process.error and it.ended_us <= run.process.began_us for it in opposite)
            if is_last and not run.process.error:
                yield name, verb == "load"
