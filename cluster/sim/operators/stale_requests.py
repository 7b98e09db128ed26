"""Sends the requests of commands that have slept for a long time, or have planned from a wrong cluster.toml.

Real commands meet such a state only in rare races, and each costs a good part of a run. Single requests are
cheap, so a run sends hundreds, at intervals and after commits:

- copies of the requests that its commands have sent earlier, to the current leader;
- random changes of members that break exactly one rule, so that no second check can hide a missing one;
- rarely, the cancellation of a node that a command has planned, but not requested yet;
- moves to a shard that is being removed, and removals of a shard that has slots;
- in some runs, the first step of a removal, to a shard that is moving slots. It names a shard without nodes,
  as for a cancelled addition, so that it costs nothing.
"""

import random
from functools import partial
from typing import Final

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.operations.admin import change_members_request
from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.shard.routing.member_change import Change
from azimuth.cluster.shard.routing.slot_ownership import ShardStep
from azimuth.cluster.sim.invariants.member_requests import LeaderView
from azimuth.cluster.sim.invariants.slot_log import highest_slot
from azimuth.cluster.sim.kernel.phases import ReachedPhase
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.operators.runner import Operators, ignore
from azimuth.cluster.sim.operators.transport import answer
from azimuth.cluster.sim.subjects.azimuth import AzimuthNode
from azimuth.cluster.types import NodeId, ShardId

INTERVAL_US: Final = 150_000
PLANS: Final = 15  # drawn at a time
UNUSED_PORT: Final = 9_000
UNUSED_SHARD_NUMBERS: Final = range(8_000, 9_000)  # leaves ids for the shards that are added later


class StaleRequests:
    def __init__(self, operators: Operators) -> None:
        sim = self._sim = operators.sim
        self._check = operators.check
        self._rng = random.Random(f"stale requests {sim.config.seed}")
        self._copy_chance = self._rng.choice((0, 0.1, 0.5))
        self._removal_rng = random.Random(f"stale removals {sim.config.seed}")

    def start(self) -> None:
        """Send requests until the faults of the run end."""
        assert self._sim.safety is not None
        self._sim.safety.on_committed.add(self._on_committed)
        if self._removal_rng.random() < 0.15:
            self._sim.phases.on_reached.add(self._on_reached)
        self._on_interval()

    def repeat_acceptances(self) -> None:
        """Send each earlier acceptance of a loss to its node again."""
        for node, method, request in self._check.requests:
            if method == "AcceptLoss" and (process := self._sim.machines[node].process) and process.node:
                process.guarded(partial(self._send, process, method, request))

    def repeat_all(self, receiver: Machine) -> None:
        """Send all earlier requests for the shard of `receiver` to that node, unless the faults have
        ended."""
        for node, method, request in () if self._sim.faults_are_permanent else self._check.requests:
            if self._sim.machines[node].shard == receiver.shard and receiver.process and receiver.node:
                receiver.process.guarded(partial(self._send, receiver.process, method, request))

    def _on_interval(self) -> None:
        if not self._sim.faults_are_permanent:
            self._visit(self._rng.choice(self._sim.shards))
            self._sim.world.after(INTERVAL_US, self._on_interval)

    def _on_committed(self, shard: ShardId, entry: Entry) -> None:
        if entry.kind is EntryKind.MEMBERSHIP or self._rng.random() < 0.1:
            self._sim.world.after(0, partial(self._visit, shard))

    def _on_reached(self, phase: ReachedPhase) -> None:
        if phase.target is not None and phase.name != "copy" and self._removal_rng.random() < 0.1:
            self._sim.world.after(0, partial(self._begin_removal, phase.shard))

    def _begin_removal(self, shard: ShardId) -> None:
        """Make only `shard` close an unused shard id."""
        leader, closed = self._sim.leader_of(shard), str(self._removal_rng.choice(UNUSED_SHARD_NUMBERS))
        if leader is not None and leader.process is not None and not self._sim.faults_are_permanent:
            self._sim.trace.fault(f"shard {shard} is asked to close shard {closed}")
            request = admin_pb2.ChangeShardsRequest(step=ShardStep.CLOSE, shard=closed)
            leader.process.guarded(partial(self._send, leader.process, "ChangeShards", request))

    def _visit(self, shard: ShardId) -> None:
        leader = self._sim.leader_of(shard)
        if leader is not None and leader.process is not None:
            leader.process.guarded(partial(self._send_some, leader.process))

    def _send_some(self, leader: SimProcess) -> None:
        sim, rng, shard = self._sim, self._rng, leader.spec.shard
        assert isinstance(leader.node, AzimuthNode)
        if sim.faults_are_permanent:
            return
        node = leader.node.inner
        node.refresh()
        view = LeaderView(node)
        for change in (self._draw_change(view) for _ in range(PLANS)):
            if len(view.broken_rules(change)) == 1:
                self._send(leader, "ChangeMembers", change_members_request(change, can_serve=False))
        if rng.random() < 0.01:
            sim.trace.fault(f"the next node of shard {shard} is cancelled")
            planned = NodeId(f"{shard}-{view.members.numbers_used + 1:03}")
            self._send(
                leader, "ChangeMembers", change_members_request(Change((), [planned]), can_serve=False)
            )
        owned = sim.owners.slots_of(shard) & sim.owners.log_of(shard).last.owned
        if owned and node.moves.record.first_owners:
            for closed in sorted(node.moves.record.closed):
                slots = [str(highest_slot(owned))]
                self._send(leader, "MoveSlots", admin_pb2.MoveSlotsRequest(slots=slots, to_shard=closed))
            self._send(
                leader, "ChangeShards", admin_pb2.ChangeShardsRequest(step=ShardStep.CLOSE, shard=shard)
            )
        earlier = [it[1:] for it in self._check.requests if sim.machines[it[0]].shard == shard]
        if earlier and rng.random() < self._copy_chance:
            self._send(leader, *rng.choice(earlier))

    def _draw_change(self, view: LeaderView) -> Change:
        rng, shard = self._rng, view.voters[0].shard
        comes = [it for it in view.learners if rng.random() < 0.3]
        goes = [it.id for it in view.learners if it not in comes and rng.random() < 0.5]
        added, removed = rng.choice(((0, 1), (0, 2), (0, 2), (1, 0), (1, 1), (1, 1), (2, 0), (2, 2)))
        stays, *leaving = rng.sample(view.voters, removed + 1)
        for offset in range(added):
            number = view.members.numbers_used + offset + (rng.random() < 0.9)
            az = leaving[offset].az if leaving and rng.random() < 0.7 else rng.choice(self._sim.config.azs)
            node, port = NodeId(f"{shard}-{number:03}"), UNUSED_PORT + 2 * number
            comes.append(NodeSpec(node, shard, az, stays.host, port, port + 1, rng.random() < 0.5))
        if rng.random() < 0.1:
            comes.append(stays)
        first = self._sim.first_topology.nodes
        expected = rng.choice((view.voters, view.voters, [], [it for it in first if it.shard == shard]))
        return Change(
            list({it.id: it for it in comes}.values()),
            [*goes, *(it.id for it in leaving)],
            frozenset(it.id for it in expected),
            allow_unsafe_placement=rng.random() < 0.2,
        )

    def _send(self, target: SimProcess, method: str, request: object) -> None:
        self._sim.trace.marks[f"stale_request:{method}"] += 1
        target.run_task(answer(self._check, target, method, request), ignore)
