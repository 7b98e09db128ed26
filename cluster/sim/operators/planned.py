"""The slot moves and replacements that a run without random operators plans among its faults."""

import random
from collections.abc import Sequence
from functools import partial
from typing import Final

from azimuth.cluster.az.topology import NodeSpec, SlotRange
from azimuth.cluster.operations.change_members import (
    begin_change,
    finish_change,
    newcomer,
    read_members,
    save_members,
)
from azimuth.cluster.operations.placement import Host
from azimuth.cluster.shard.routing.members import number_of
from azimuth.cluster.shard.routing.slots import ranges_of
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.kernel.config import PlannedFault, SimConfig
from azimuth.cluster.sim.kernel.trace import Sink
from azimuth.cluster.sim.key_slots import slots_with_keys
from azimuth.cluster.sim.machine.process import Machine, Subject
from azimuth.cluster.sim.operators.commands import run_move
from azimuth.cluster.sim.operators.platform import SimPlatform
from azimuth.cluster.sim.operators.runner import Job, Operators, ignore
from azimuth.cluster.slot_moves.operations.move_slots import rebalance_slots
from azimuth.cluster.types import SLOT_COUNT, ShardId, Slot

BACK_AFTER_US: Final = (0, 700_000)


class OperatedCluster(SimCluster):
    """A simulated cluster on which commands can run."""

    def __init__(self, config: SimConfig, subject: Subject, sink: Sink | None) -> None:
        super().__init__(config, subject, sink)
        self.operators = Operators(self)
        self.planned = PlannedOperations(self.operators)


class PlannedOperations:
    def __init__(self, operators: Operators) -> None:
        self._operators, self._sim = operators, operators.sim
        self._spare_azs = {
            shard.id: [az for az in self._sim.config.spare_azs if any(it.az == az for it in shard.nodes)]
            for shard in self._sim.topology.shards
        }
        self.replacements: dict[ShardId, Job] = {}  # the last of each shard

    def move(self, slots: Sequence[SlotRange], to: ShardId, pause_ms: int = 0) -> Job:
        return self._operators.run("slots move", partial(run_move, slots, to, pause_ms))

    def move_some(self, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
        """Start moving some slots with keys to the shard of `machines[0]`."""
        shards = self._sim.shards
        slots = slots_with_keys(self._sim, shards[int(fault.amount * len(shards))])
        return (
            nothing
            if len(shards) == 1 or not self._sim.is_azimuth
            else self.move(ranges_of(slots), machines[0].shard).kill
        )

    def empty_shard(self, shard: ShardId) -> Undo:
        """Start moving all slots away from `shard`. They return when the fault ends."""
        if len(self._sim.shards) == 1 or not self._sim.is_azimuth:
            return nothing
        slots = ranges_of(slot for slot in map(Slot, range(SLOT_COUNT)) if self._sim.owner(slot) == shard)
        job = self._operators.run("slots rebalance", lambda platform: rebalance_slots(platform, [shard], 0))

        def move_back() -> None:
            job.kill()
            self.move(slots, shard)

        return move_back

    def stop_moves(self) -> None:
        for job in self._operators.jobs:
            if job.name.startswith("slots"):
                job.kill()

    def replace_one_in_each(self, fault: PlannedFault) -> Undo:
        """Start replacing one member of each shard. A replacement cannot be undone."""
        for shard in self._sim.shards:
            self._replace_next(shard, 1, fault)
        return nothing

    def replace_several(self, machines: Sequence[Machine], fault: PlannedFault) -> Undo:
        """Start replacing two or three members at once. The new ones stay learners for the fault's
        duration."""
        self._replace_next(machines[0].shard, 2 if fault.amount < 0.6 else 3, fault)
        return nothing

    def _replace_next(self, shard: ShardId, count: int, fault: PlannedFault) -> None:
        """Replace a member in each of the next `count` spare zones. One in the victim zone may be lost
        first."""
        sim, azs = self._sim, self._spare_azs[shard]
        if not (azs and sim.is_azimuth) or (
            shard in self.replacements and self.replacements[shard].is_running
        ):
            return
        rng = random.Random(f"replace {sim.config.seed} {shard} {fault.amount}")
        old = [next(it for it in sim.members_of(shard) if it.az == az) for az in dict.fromkeys(azs[:count])]
        del azs[:count]
        self._operators.directory.started -= {it.id for it in sim.machines_in_order if rng.random() < 0.3}
        job = self.replace(old, fault.duration_us)
        for machine in old:
            if (
                machine.az == sim.config.azs[sim.config.victim]
                and machine.keeps_snapshots
                and rng.random() < 0.5
            ):
                sim.faults.lose(machine)
            elif rng.random() < 2 / 3:  # it starts again, as if it were still a member (regression 17)
                job.on_done.add(
                    partial(sim.world.after, rng.choice(BACK_AFTER_US), partial(_restart, machine))
                )

    def replace(self, old: Sequence[Machine], learning_us: int = 0) -> Job:
        """Replace the `old` members of one shard in one change. Their files are not deleted."""
        self._operators.directory.keeps_files = True
        self._sim.trace.fault(f"{' '.join(it.id for it in old)} to be replaced")
        operation = partial(_replace_together, [it.spec for it in old], self._sim.world.now + learning_us)
        job = self.replacements[old[0].shard] = self._operators.run("node replace", operation)
        return job


def _replace_together(old: Sequence[NodeSpec], vote_at_us: int, platform: SimPlatform) -> None:
    """Run the steps of `azimuth node replace` for several nodes, which no single command line does."""
    with platform.locked():
        members = read_members(platform, old[0].shard)
        if members.was_removed(old[0].id):
            save_members(platform, members)
            return
        new = members.joining
        for like in old[len(new) :]:
            used = max([members.numbers_used, *(number_of(it.id) for it in new)])
            new.append(newcomer(platform.hosts, [*members.cluster_nodes, *new], like, used, Host(like.host)))
        request = members.request(new, old, allow_unsafe=False)
        change, started = begin_change(platform, members, request, ignore, None)
    platform.clock.sleep(max(0, vote_at_us / 1e6 - platform.clock.monotonic()))
    finish_change(platform, old[0].shard, change, ignore, started)


def _restart(machine: Machine) -> None:
    machine.is_stopped = False
    machine.boot()
