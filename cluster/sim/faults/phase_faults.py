"""Faults that begin when an operation reaches a phase (kernel/phases.py), in the shard of that operation.

A `PlannedFault` with a `phase` waits from its planned time on, and is injected at most once. Each injection
is counted as the mark `phase:<phase>:<fault>`.
"""

import random
from collections.abc import Callable
from functools import partial
from typing import Final

from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault
from azimuth.cluster.sim.kernel.phases import ELECTION_WON, ReachedPhase
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.types import ShardId

TARGET_SHARE: Final = 0.35  # of the faults in a slot move, which affect its target instead of its source
FAILOVER_SHARE_MAX: Final = 0.4  # of the phases at which messages are duplicated
DUPLICATES_MAX: Final = 1_500  # for one fault, because a duplicate can cause further phases
PHASE_AFTER_HEALING: Final = "AcceptLoss"  # a run loses a shard only when its clients have ended


def wait_for_phase(sim: SimCluster, fault: PlannedFault) -> Undo:
    """Inject `fault` when its phase is next reached, and end it after its duration."""
    rng = random.Random(f"phase fault {sim.config.seed} {fault.pick}")
    is_waiting = True

    def is_too_late() -> bool:
        return sim.faults_are_permanent and fault.phase != PHASE_AFTER_HEALING

    def on_reached(phase: ReachedPhase) -> None:
        nonlocal is_waiting
        if is_waiting and phase.name == fault.phase:
            is_waiting = False
            # With a delay, the phase's entry or message may have reached some disks or nodes.
            step_us = sim.config.sync_max_us + sim.config.delay_max_us
            sim.world.after(rng.choice((0, rng.randint(0, step_us))), partial(inject, phase))

    def inject(phase: ReachedPhase) -> None:
        if phase.target is not None and fault.pick < TARGET_SHARE:
            machine = _leader_or_member(sim, phase.target)
        else:
            machine = sim.machines.get(phase.node) if phase.node else _leader_or_member(sim, phase.shard)
        if machine is None or machine not in sim.machines_in_order or is_too_late():
            return
        sim.trace.marks[f"phase:{phase.name}:{fault.kind}"] += 1
        sim.trace.fault(f"{fault.kind} {machine.id} in the phase {phase.name}")
        undo = _ACTIONS[fault.kind](sim, machine, fault)
        sim.world.after(fault.duration_us, lambda: None if is_too_late() else undo())

    sim.phases.on_reached.add(on_reached)
    return nothing


def _leader_or_member(sim: SimCluster, shard: ShardId) -> Machine | None:
    """Return a leader of `shard`, or else any member. Returns None if the shard has no machines."""
    return max(sim.members_of(shard), key=lambda one: one.node is not None and one.node.leads, default=None)


def _power_cut(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    machines = sim.members_of(leader.shard) if fault.amount < 0.3 else [leader]
    return sim.faults.kill(machines, lose_unsynced=True)


def _lose_zone(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    return sim.faults.kill([one for one in sim.machines_in_order if one.az == leader.az], lose_unsynced=True)


def _stall_disks(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    machines = sim.members_of(leader.shard) if fault.amount < 0.5 else [leader]
    return sim.faults.disk_stall(machines, fault.duration_us)


def _slow_commits(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    """Delay Raft's responses in the leader's shard, by too little to cause an election."""
    members = sim.members_of(leader.shard)
    links = [sim.network.links[a.id, b.id] for a in members for b in members if a is not b]
    late_us = int((0.1 + 0.4 * fault.amount) * sim.config.raft.election_timeout_min_ms * 1000)
    for link in links:
        link.late_us += late_us

    def repair() -> None:
        for link in links:
            link.late_us = max(0, link.late_us - late_us)

    return repair


def _delay_messages(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    """Hold back the messages from the leader to the other shards, or those in the opposite direction."""
    others = [one.id for one in sim.machines_in_order if one.shard != leader.shard]
    links = [(leader.id, other) if fault.amount < 0.5 else (other, leader.id) for other in others]
    for ends in links:
        sim.network.clog(*ends)

    def release() -> None:
        for ends in links:
            sim.network.unclog(*ends)

    return release


def _duplicate_messages(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    """Repeat recent messages about slot moves now, and whenever a shard reaches another phase. A duplicate
    goes to the current leader of its shard, like a request that was resent and then delayed. Some
    leaders hand over at that time, because only their successors have not seen the original."""
    rng, left = random.Random(f"duplicates {sim.config.seed} {fault.amount}"), DUPLICATES_MAX

    def repeat(shard: ShardId) -> None:
        nonlocal left
        receiver = _leader_or_member(sim, shard)
        if receiver is None or sim.safety is None or sim.faults_are_permanent:
            return
        for sender, message in sim.safety.slot_jobs.recent_messages[shard]:
            if left and rng.random() < 0.5 and (sender, receiver.id) in sim.network.links:
                left -= 1
                sim.network.send(sender, receiver.id, message)
        if left and rng.random() < fault.amount * FAILOVER_SHARE_MAX:
            sim.trace.fault(f"transfer {receiver.id}")
            sim.world.after(0, partial(sim.faults.transfer, receiver))

    def stop() -> None:
        nonlocal left
        left = 0

    def on_reached(phase: ReachedPhase) -> None:
        if phase.target is not None and phase.name in ("verify", "catch_up", "pause", "seal"):
            repeat(phase.target)
        elif phase.name != "copy":
            repeat(phase.shard)

    repeat(leader.shard)
    sim.phases.on_reached.add(on_reached)
    return stop


def _cut_leader(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    """Cut a leader off from its own shard. Clients and the other shards still reach it."""
    members = sim.members_of(leader.shard)
    repairs = [sim.faults.cut([leader], members), sim.faults.cut(members, [leader])]

    def repair() -> None:
        while repairs:
            repairs.pop()()

    return repair


def _cut_leaders(sim: SimCluster, leader: Machine, fault: PlannedFault) -> Undo:
    """Cut a leader off from its own shard, and then each successor at its election. The previous leader
    rejoins at that time."""
    repairs = [_cut_leader(sim, leader, fault)]

    def on_reached(phase: ReachedPhase) -> None:
        is_successor = (phase.name, phase.shard) == (ELECTION_WON, leader.shard)
        if is_successor and phase.node and repairs and not sim.faults_are_permanent:
            sim.trace.fault(f"{phase.node} is cut off from its shard as a leader")
            repairs.pop()()
            repairs.append(_cut_leader(sim, sim.machines[phase.node], fault))

    sim.phases.on_reached.add(on_reached)
    return lambda: repairs.pop()()


_ACTIONS: Final[dict[str, Callable[[SimCluster, Machine, PlannedFault], Undo]]] = {
    "kill": lambda sim, leader, fault: sim.faults.kill([leader], lose_unsynced=False),
    "power_cut": _power_cut,
    "zone_loss": _lose_zone,
    "pause": lambda sim, leader, fault: sim.faults.pause([leader]),
    "engine_kill": lambda sim, leader, fault: sim.faults.kill_engine(leader),
    "disk_stall": _stall_disks,
    "slow_commits": _slow_commits,
    "delay_messages": _delay_messages,
    "duplicate_messages": _duplicate_messages,
    "cut_leader": _cut_leader,
    "cut_leaders": _cut_leaders,
}
PHASE_FAULTS: Final = tuple(_ACTIONS)
