"""Draws the steps of `azimuth chaos --operations` from a seed.

A *task* is a few commands that an operator runs in order, such as `shard add` and `slots rebalance`. A step
has one task or two at once, and faults. Tasks that run at once change different things, so that each
command's goal still holds when the command exits. Every kind of task is drawn once before any is drawn again.
"""

import random
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.az.topology import ShardSpec, Topology
from azimuth.cluster.control.local.processes import ProcessRef
from azimuth.cluster.live.chaos import KINDS, draw_fault
from azimuth.cluster.live.operations_chaos.goals import ClusterState
from azimuth.cluster.scenario.schema import Step, Target, Trigger
from azimuth.cluster.types import SLOT_COUNT, NodeId, ShardId

SHARDS: Final = 2  # a third is added and removed, and half of the seeds begin with it
REPLICAS: Final = 2
PASSWORD_FILE: Final = "password"  # in the working directory of the commands
FUNCTION: Final = "chaos_version"
MOVED_SLOTS: Final = (100, 1_500)
FAULTS: Final = (0, 1, 1, 2, 2, 3)  # in a step
FAULT_WITHIN_MS: Final = 6_000
KILL_SHARE, OUTDATED_SHARE, TWICE_SHARE, TOGETHER_SHARE = 0.3, 0.5, 0.25, 0.7
# What each kind of task changes.
TASKS: Final = {
    "move": "slots",
    "scale": "slots",
    "replicas": "members",
    "replace": "members",
    "drain": "processes",
    "upgrade": "processes",
    "user": "users",
    "function": "functions",
}

Goal = Callable[[ClusterState], str]


@dataclass(frozen=True, slots=True)
class Command:
    """A command with its goal, and the circumstances of its first attempt."""

    words: tuple[str, ...]
    goal: Goal
    kill_after_s: float = 0  # 0: it is not killed
    is_outdated: bool = False  # it runs in an old copy of the directory
    runs_twice: bool = False  # at once
    is_resp: bool = False  # a client sends it to a node
    is_idempotent: bool = True  # False: repeating it after its end is an error, or another change
    changes_members_of: ShardId | None = None

    def __str__(self) -> str:
        return " ".join(self.words[:2] if self.is_resp else self.words)


Task = list[Command]


class Plan:
    """The source of a run's steps. The caller must finish each step before it draws the next."""

    def __init__(self, seed: int, topology: Topology) -> None:
        self.lasting_goals: dict[str, Goal] = {}  # of users and functions, which later steps must keep
        self._chance = random.Random(f"operations {seed}")
        self._loses_disks = Target("az", self._chance.choice(topology.azs))
        self._due: list[str] = []
        self._number = 0
        self._faults = 0
        self._last_shard = len(topology.shards)
        self._user = ""

    def draw(
        self, topology: Topology, owners: Mapping[int, ShardId], processes: Mapping[NodeId, ProcessRef]
    ) -> tuple[list[Task], list[Step]]:
        """Return the tasks and faults of the next step for a healthy cluster."""
        chance = self._chance
        self._number += 1
        self._due = self._due or chance.sample(list(TASKS), len(TASKS))
        kinds = [self._due.pop()]
        if chance.random() < TOGETHER_SHARE:
            kinds += [kind for kind in self._due if TASKS[kind] != TASKS[kinds[0]]][:1]
            self._due = [kind for kind in self._due if kind not in kinds]
        shards = [shard.id for shard in topology.shards]
        leaving = chance.choice(shards[1:]) if "scale" in kinds and len(shards) > SHARDS else None
        staying = [shard for shard in shards if shard != leaving]
        draw_task: dict[str, Callable[[], Task]] = {
            "move": lambda: self._move(shards, owners),
            "scale": lambda: self._scale_in(staying, leaving) if leaving else self._scale_out(shards),
            "replicas": lambda: self._replicas(topology.shard(chance.choice(staying))),
            "replace": lambda: self._replace(topology.shard(chance.choice(staying))),
            "drain": lambda: self._drain(topology, processes),
            "upgrade": lambda: [self._command("upgrade --all", lambda it: it.check_ended(processes), 15)],
            "user": self._change_users,
            "function": self._load_function,
        }
        return [draw_task[kind]() for kind in kinds], self._draw_faults(staying)

    def _draw_faults(self, shards: list[ShardId]) -> list[Step]:
        chance, steps = self._chance, []
        count = max(chance.choice(FAULTS), self._number == 1)  # even the shortest run has a fault
        for at_ms in sorted(chance.sample(range(FAULT_WITHIN_MS), count)):
            self._faults += 1
            fault = draw_fault(chance, list(KINDS), shards, self._loses_disks)
            steps.append(Step(self._faults, Trigger(at_ms), *fault, optional=True))
        return steps

    def _command(self, line: str, goal: Goal, usual_s: float, *, is_remote: bool = False) -> Command:
        """Return a command that may be killed within `usual_s`. If it `is_remote`, it starts and stops no
        process, so it can run in any copy of the directory."""
        chance = self._chance
        kill_after_s = round(usual_s * chance.uniform(0.1, 1) ** 2, 3) if chance.random() < KILL_SHARE else 0
        return Command(
            tuple(line.split()), goal, kill_after_s, is_remote and chance.random() < OUTDATED_SHARE
        )

    def _move(self, shards: list[ShardId], owners: Mapping[int, ShardId]) -> Task:
        chance = self._chance
        count = chance.randint(*MOVED_SLOTS)
        slots = range(first := chance.randrange(SLOT_COUNT - count), first + count)

        def move(to: ShardId) -> Command:
            line = f"slots move {first}-{slots[-1]} --to {to}"
            command = self._command(line, lambda it: it.check_moved(slots, to), 2, is_remote=True)
            return replace(command, runs_twice=chance.random() < TWICE_SHARE)

        return [move(chance.choice([it for it in shards if it != owners[first]])), move(owners[first])]

    def _scale_out(self, shards: list[ShardId]) -> Task:
        self._last_shard += 1
        new = ShardId(f"{self._last_shard:04}")
        return [
            self._command(f"shard add --id {new}", lambda it: it.check_added(new), 4),
            self._command("slots rebalance", lambda it: it.check_balanced([*shards, new]), 8, is_remote=True),
        ]

    def _scale_in(self, staying: list[ShardId], gone: ShardId) -> Task:
        empty, remove = f"slots rebalance --without {gone}", f"shard remove {gone}"
        from_copy = self._command(remove, lambda it: it.check_closed(gone), 1, is_remote=True)
        return [
            self._command(empty, lambda it: it.check_balanced(staying), 8, is_remote=True),
            *([from_copy] if from_copy.is_outdated else []),
            self._command(remove, lambda it: it.check_deleted(gone), 2),
        ]

    def _replicas(self, shard: ShardSpec) -> Task:
        def change(verb: str, count: int) -> Command:
            command = self._command(
                f"replica {verb} {shard.id}", lambda it: it.check_members(shard.id, count), 4
            )
            return replace(command, is_idempotent=False, changes_members_of=shard.id)

        count = _replicas_of(shard)
        if self._chance.random() < 0.5:
            return [change("remove", count - 1), change("add", count)]
        return [change("add", count + 1), change("remove", count)]

    def _replace(self, shard: ShardSpec) -> Task:
        node, count = shard.nodes[int(self._chance.random() * len(shard.nodes))].id, _replicas_of(shard)
        command = self._command(f"node replace {node}", lambda it: it.check_members(shard.id, count, node), 4)
        return [replace(command, is_idempotent=False, changes_members_of=shard.id)]

    def _drain(self, topology: Topology, processes: Mapping[NodeId, ProcessRef]) -> Task:
        az = self._chance.choice(topology.azs)
        zone = {it.id: processes[it.id] for it in topology.nodes if it.az == az and it.id in processes}
        return [
            self._command(f"az drain {az}", lambda it: it.check_ended(zone), 2),
            self._command(f"az undrain {az}", lambda it: it.check_started(zone), 5),
        ]

    def _change_users(self) -> Task:
        old, new, goals = self._user, f"user{self._number}", self.lasting_goals
        self._user, goals["created"] = new, lambda it: it.check_user(new, exists=True)
        create = f"user create {new} --password-file {PASSWORD_FILE}"
        task = [self._command(create, goals["created"], 0.5, is_remote=True)]
        if old:
            goals["deleted"] = lambda it: it.check_user(old, exists=False)
            delete = self._command(f"user delete {old}", goals["deleted"], 0.5, is_remote=True)
            task.append(replace(delete, is_idempotent=False))
        return task

    def _load_function(self) -> Task:
        version = self._number
        code = f"#!lua name=chaos\nredis.register_function('{FUNCTION}', function() return {version} end)"
        self.lasting_goals["function"] = lambda it: it.check_function(FUNCTION, version)
        return [Command(("FUNCTION", "LOAD", "REPLACE", code), self.lasting_goals["function"], is_resp=True)]


def _replicas_of(shard: ShardSpec) -> int:
    return sum(not node.journal_only for node in shard.nodes) - 1
