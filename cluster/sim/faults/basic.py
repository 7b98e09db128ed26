"""The basic faults, shared by random runs and scenario files. Each returns a function that undoes it.

A fault undoes only its own effect, so overlapping faults (an AZ cut off twice) do not heal each other.

**Fault budget.** Killing, cutting, pausing, slowing and filling must never lose acknowledged data, so these
faults may hit all nodes at once. Faults that destroy *synced* data (`rot`, `misdirect`, `wipe`) would
certainly lose data if they hit a majority of a shard's disks. They are limited to one AZ per run, so any loss
is a bug.
"""

import random
from collections.abc import Sequence
from functools import partial

from azimuth.cluster.scenario.effects import Undo, nothing
from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import KILL_POINTS, Ending, Machine
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.types import NodeId, ShardId

TOPPLE_POLL_US = 300  # shorter than a message delay
ELECTED_US = 600_000  # time for the remaining nodes to elect a leader
GIVE_BACK_US = 50_000

__all__ = ["Faults", "Undo", "nothing"]


def _undo(acts: list[Undo]) -> None:
    """Run and remove the given undo functions, last first, so that each runs only once."""
    while acts:
        acts.pop()()


class Faults:
    def __init__(self, sim: Environment, members: list[Machine]) -> None:
        self.sim = sim
        self._members = members  # changes as nodes come and go
        self._wall_steps: list[tuple[list[Machine], Undo]] = []  # the machines are removed by the undo

    # -- processes -------------------------------------------------------------------------------------

    def kill(self, machines: Sequence[Machine], *, lose_unsynced: bool) -> Undo:
        """Kill the machines' processes, and return a function that restarts them.

        If `lose_unsynced` is true, simulate a power cut, which can lose unsynced writes.
        """
        for machine in machines:
            machine.wanted = False
            machine.end(Ending.POWER if lose_unsynced else Ending.KILLED)
        return lambda: self.start(machines)

    def start(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            machine.wanted = True
            machine.boot()

    def kill_at(self, machine: Machine, point: int, *, lose_unsynced: bool) -> Undo:
        """Set a crash point: kill the node's process the next time it reaches a given step, such as a send or
        a log write.

        `point` is an index into `KILL_POINTS`. The killed process restarts automatically. Returns a function
        that removes the crash point.
        """
        machine.kill_at = KILL_POINTS[point % len(KILL_POINTS)]
        machine.kill_loses = lose_unsynced

        def forget() -> None:
            machine.kill_at = None

        return forget

    def pause(self, machines: Sequence[Machine]) -> Undo:
        """Pause the machines' processes, like SIGSTOP. Their clocks keep running."""
        stopped = [machine.process for machine in machines if machine.process is not None]
        for process in stopped:
            process.pause()

        def resume() -> None:
            for process in stopped:
                process.resume()

        return resume

    def suspend(self, machines: Sequence[Machine], ahead_us: int) -> Undo:
        """Suspend the machines. When they wake up, their clocks have jumped ahead by `ahead_us`."""
        resume = self.pause(machines)

        def wake() -> None:
            self.jump_clock(machines, ahead_us)
            resume()

        return wake

    def flip(self, machine: Machine) -> Undo:
        """Simulate memory corruption: flip a bit in the replication offset of the next log entry that the
        node applies."""
        process = machine.process
        if process is not None and process.node is not None and self.sim.is_azimuth:
            process.node.flip()  # type: ignore[attr-defined]  # Azimuth nodes only
            process.flipped = True
        return nothing

    def change_engine(self, machines: Sequence[Machine], version: str = NEWER_VERSION) -> Undo:
        """Restart the machines' nodes with the given engine version, and return a function that restores the
        previous versions.

        The previous versions may not understand the data written in the meantime.
        """
        if not self.sim.is_azimuth:
            return nothing  # other subjects do not support mixed versions
        self.sim.newest_engine = max(self.sim.newest_engine, version)
        before = [(machine, machine.engine_version) for machine in machines]

        def install(machine: Machine, version: str) -> None:
            if machine.engine_version != version:
                machine.engine_version = version
                if machine.alive:
                    machine.end(Ending.KILLED)

        def go_back() -> None:
            for machine, old in before:
                install(machine, old)

        for machine in machines:
            install(machine, version)
        return go_back

    # -- links -----------------------------------------------------------------------------------------

    def _border(self, machines: Sequence[Machine]) -> list[tuple[NodeId, NodeId]]:
        """Return the links between `machines` and all other nodes, in both directions."""
        inside = {machine.id for machine in machines}
        return [(a, b) for a, b in sorted(self.sim.network.links) if (a in inside) != (b in inside)]

    def isolate(self, machines: Sequence[Machine], direction: str = "both", *, clients: bool = False) -> Undo:
        """Cut `machines` off from all other nodes, and from clients if `clients` is true.

        `direction` is "both", "in" (they receive nothing) or "out" (their messages are lost).
        """
        inside = {machine.id for machine in machines}
        links = self._border(machines)
        if direction != "both":
            links = [(a, b) for a, b in links if (a in inside) == (direction == "out")]
        for a, b in links:
            self.sim.network.cut(a, b)
        if clients:
            self.sim.client_cut |= inside

        def repair() -> None:
            for a, b in links:
                self.sim.network.repair(a, b)
            if clients:
                self.sim.client_cut -= inside

        return repair

    def topple(self, shard: ShardId, lag_us: int) -> Undo:
        """Force repeated elections in `shard` by partitioning each new leader from the other nodes.

        Clients can still reach a partitioned leader. When the next leader is partitioned, the previous one
        rejoins after a delay of `lag_us`. Returns a function that ends the fault.
        """
        rng = random.Random(f"topple {self.sim.config.seed} {self.sim.world.now}")
        members = [machine for machine in self._members if machine.shard == shard]
        led: set[str] = set()
        over = False
        repair = nothing

        def watch() -> None:
            if over or self.sim.faults_are_permanent:
                return
            for machine in members:
                if machine.node is None or not machine.node.leads:
                    led.discard(machine.id)
                elif machine.id not in led:
                    led.add(machine.id)
                    self.sim.world.after(rng.choice((0, 0, 5_000, 50_000)), partial(fall, machine))
            self.sim.world.after(TOPPLE_POLL_US, watch)

        def fall(machine: Machine) -> None:
            nonlocal repair
            if not over and not self.sim.faults_are_permanent:
                self.sim.trace.fault(f"{machine.id} is cut off as a leader")
                self.sim.world.after(lag_us, repair)
                repair = self.isolate([machine])

        def stop() -> None:
            nonlocal over
            over = True
            repair()

        watch()
        return stop

    def delay_acks(self, leader: Machine, follower: Machine) -> Undo:
        """Delay a follower's acknowledgements until its leader has been deposed and elected again.

        First, `leader` and `follower` are partitioned from the other members, which elect a new leader. Then
        `leader` rejoins, and leadership is transferred back to it. Returns a function that ends the fault.
        """
        network = self.sim.network
        members = [machine for machine in self._members if machine.shard == leader.shard]
        rest = [machine for machine in members if machine not in (leader, follower)]
        network.clog(follower.id, leader.id)
        stuck = [lambda: network.unclog(follower.id, leader.id)]
        leader_away = [self.cut([leader], rest), self.cut(rest, [leader])]
        follower_away = [self.cut([follower], rest), self.cut(rest, [follower])]

        def come_back() -> None:
            if leader_away and not self.sim.faults_are_permanent:
                follower_away.append(self.cut([leader], [follower]))
                _undo(leader_away)
                give_back()

        def give_back() -> None:
            if not stuck or self.sim.faults_are_permanent:
                return
            if leader.node is not None and leader.node.leads:
                _undo(stuck)
                return
            for machine in rest:
                if machine.node is not None and machine.node.leads:
                    self.transfer(machine)
            self.sim.world.after(GIVE_BACK_US, give_back)

        def repair() -> None:
            for acts in (leader_away, follower_away, stuck):
                _undo(acts)

        self.sim.world.after(ELECTED_US, come_back)
        return repair

    def cut(self, senders: Sequence[Machine], receivers: Sequence[Machine]) -> Undo:
        """Drop all messages from `senders` to `receivers`."""
        links = [(a.id, b.id) for a in senders for b in receivers if a is not b]
        for a, b in links:
            self.sim.network.cut(a, b)

        def repair() -> None:
            for a, b in links:
                self.sim.network.repair(a, b)

        return repair

    def clog(self, machines: Sequence[Machine]) -> Undo:
        """Hold back all messages between `machines` and the other nodes.

        Returns a function that releases the held messages, one link at a time in random order.
        """
        links = self._border(machines)
        for a, b in links:
            self.sim.network.clog(a, b)

        def unclog() -> None:
            order = list(links)
            # Use a separate generator, so that removing this fault changes no other random draw.
            random.Random(f"unclog {self.sim.config.seed} {self.sim.world.now}").shuffle(order)
            for place, (a, b) in enumerate(order):
                self.sim.world.after(place * 5_000, lambda a=a, b=b: self.sim.network.unclog(a, b))  # type: ignore[misc]

        return unclog

    def slow(self, machines: Sequence[Machine], delay_us: int) -> Undo:
        links = [self.sim.network.links[ends] for ends in self._border(machines)]
        for link in links:
            link.slow_us += delay_us

        def repair() -> None:
            for link in links:
                link.slow_us = max(0, link.slow_us - delay_us)

        return repair

    def lossy(self, machines: Sequence[Machine], drop_percent: float, duplicate_percent: float) -> Undo:
        inside = {machine.id for machine in machines}
        links = [
            link
            for key, link in sorted(self.sim.network.links.items())
            if key[0] in inside or key[1] in inside
        ]
        for link in links:
            link.drop_percent += drop_percent
            link.duplicate_percent += duplicate_percent

        def repair() -> None:
            for link in links:
                link.drop_percent = max(0.0, link.drop_percent - drop_percent)
                link.duplicate_percent = max(0.0, link.duplicate_percent - duplicate_percent)

        return repair

    # -- disks -----------------------------------------------------------------------------------------

    def disk_full(self, machines: Sequence[Machine]) -> Undo:
        for machine in machines:
            machine.disk.full = True

        def free() -> None:
            for machine in machines:
                machine.disk.full = False

        return free

    def disk_stall(self, machines: Sequence[Machine], duration_us: int) -> Undo:
        """Block all syncs on the machines' disks until `duration_us` from now."""
        for machine in machines:
            machine.disk.stall_until = self.sim.world.now + duration_us

        def free() -> None:
            for machine in machines:
                machine.free_disk()

        return free

    def disk_slow(self, machines: Sequence[Machine], delay_us: int) -> Undo:
        """Make each sync on the machines' disks take `delay_us` longer."""
        for machine in machines:
            machine.disk.slow_us += delay_us

        def restore() -> None:
            for machine in machines:
                machine.disk.slow_us = max(0, machine.disk.slow_us - delay_us)

        return restore

    def fail_sync(self, machine: Machine) -> Undo:
        """Make the next sync fail with EIO. Later syncs succeed although the data was lost."""
        machine.disk.fail_syncs = 1
        return nothing

    def rot(self, machine: Machine) -> Undo:
        where = machine.disk.rot()
        if where:
            self.sim.trace.fault(f"{machine.id}: a bit flips in {where}")
        return nothing

    def wipe(self, machine: Machine) -> Undo:
        """Power the machine off and replace its disk with an empty one.

        Returns a function that starts the machine again. Does nothing in runs without snapshots, because a
        node with an empty disk needs a snapshot to catch up in time.
        """
        if not machine.keeps_snapshots:
            return nothing
        machine.wanted = False
        machine.end(Ending.POWER)
        machine.wipe()
        return lambda: self.start([machine])

    def lose(self, machine: Machine) -> Undo:
        """Destroy the machine and its disk for ever."""
        self.sim.trace.fault(f"{machine.id} is lost")
        machine.gone = True
        machine.end(Ending.POWER)
        return nothing

    def misdirect(self, machine: Machine) -> Undo:
        machine.disk.misdirect_next = True
        return nothing

    def misread(self, machines: Sequence[Machine]) -> Undo:
        """Inject silent read corruption: flip a bit in the next snapshot chunk that each machine reads from
        disk."""
        for machine in machines:
            machine.disk.misread_next = True

        def forget() -> None:
            for machine in machines:
                machine.disk.misread_next = False

        return forget

    # -- clocks ----------------------------------------------------------------------------------------

    def jump_clock(self, machines: Sequence[Machine], ahead_us: int) -> Undo:
        for machine in machines:
            machine.clock.jump(ahead_us)
        self._record_wall_step(machines, ahead_us)
        return nothing

    def jump_wall(self, machines: Sequence[Machine], by_us: int) -> Undo:
        for machine in machines:
            machine.clock.jump_wall(by_us)
        return self._record_wall_step(machines, by_us)

    def _record_wall_step(self, machines: Sequence[Machine], by_us: int) -> Undo:
        """Note a step of wall clocks for `correct_wall_clocks`, and return the function that undoes it."""
        stepped = list(machines)

        def back() -> None:
            while stepped:
                stepped.pop().clock.jump_wall(-by_us)

        self._wall_steps.append((stepped, back))
        return back

    def correct_wall_clocks(self, shard: ShardId) -> int:
        """Undo the steps of wall clocks that include a member of `shard`. Returns their number."""
        steps = [back for stepped, back in self._wall_steps if any(it.shard == shard for it in stepped)]
        for back in steps:
            back()
        return len(steps)

    def drift_clock(self, machines: Sequence[Machine], percent: float) -> Undo:
        for machine in machines:
            machine.clock.set_drift(int(percent * 10_000))

        def stop() -> None:
            for machine in machines:
                machine.clock.set_drift(0)

        return stop

    # -- engines ---------------------------------------------------------------------------------------

    def kill_engine(self, machine: Machine) -> Undo:
        engine = machine.node.engine if machine.node is not None else None
        if engine is not None and engine.is_running:
            engine.crash("killed")
        return nothing

    def hang_engine(self, machine: Machine, duration_us: int) -> Undo:
        if machine.process is not None:
            machine.process.hang_engine(duration_us)
        return nothing

    def slow_engine(self, machine: Machine, delay_us: int) -> Undo:
        """Delay each event loop iteration of the machine's engine by up to `delay_us`. The fault persists
        across restarts."""
        machine.engine_slow_us = delay_us

        def restore() -> None:
            machine.engine_slow_us = 0

        return restore

    def break_feed(self, machine: Machine) -> Undo:
        engine = machine.node.engine if machine.node is not None else None
        if engine is not None and engine.is_running:
            engine.break_feed()
        return nothing

    # -- clients and operations ------------------------------------------------------------------------

    def lull(self) -> Undo:
        """Stop clients from starting new operations. Returns a function that lets them continue."""
        self.sim.lulls += 1

        def end() -> None:
            self.sim.lulls -= 1

        return end

    def transfer(self, machine: Machine) -> Undo:
        self.request_transfer(machine)
        return nothing

    def request_transfer(self, machine: Machine) -> bool:
        """Ask the machine's node for a planned failover, and return whether it accepted."""
        process, node = machine.process, machine.node
        answers: list[bool] = []
        if process is not None and node is not None and not process.paused:
            process.guarded(lambda: answers.append(node.transfer()))
        return any(answers)
