"""What can be done to a cluster, each with the way to undo it. Swarms and scenario files both use these.

Every fault says for itself what it mends: two that overlap (an AZ cut off twice) do not heal each other.

**Budget.** Whatever is killed, cut, stopped, slowed or filled, nothing acknowledged may be lost; so these
need no budget, and all nodes may go at once. What destroys *synced* bytes (`rot`, `misdirect`, `wipe`) would
lose data for certain if it hit a majority of a shard's disks; so a run has one AZ whose disks may rot or be
wiped, and a loss is a bug.
"""

import random
from collections.abc import Callable, Sequence
from functools import partial

from azimuth.cluster.sim.kernel.environment import Environment
from azimuth.cluster.sim.machine.process import KILL_POINTS, Ending, Machine
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.types import NodeId, ShardId

TOPPLE_POLL_US = 300  # less than a message takes
ELECTED_US = 600_000  # by then the others have a leader
GIVE_BACK_US = 50_000

Undo = Callable[[], None]


def nothing() -> None:
    """There is nothing to undo."""


def _undo(acts: list[Undo]) -> None:
    """Once."""
    while acts:
        acts.pop()()


class Faults:
    def __init__(self, sim: Environment, members: list[Machine]) -> None:
        self.sim = sim
        self._members = members  # changes as nodes come and go

    # -- processes -------------------------------------------------------------------------------------

    def kill(self, machines: Sequence[Machine], *, lose_unsynced: bool) -> Undo:
        """SIGKILL, or a power cut. They stay down until undone."""
        for machine in machines:
            machine.wanted = False
            machine.end(Ending.POWER if lose_unsynced else Ending.KILLED)
        return lambda: self.start(machines)

    def start(self, machines: Sequence[Machine]) -> None:
        for machine in machines:
            machine.wanted = True
            machine.boot()

    def kill_at(self, machine: Machine, point: int, *, lose_unsynced: bool) -> Undo:
        """It dies the next time it comes to this point in the code; a supervisor starts it again."""
        machine.kill_at = KILL_POINTS[point % len(KILL_POINTS)]
        machine.kill_loses = lose_unsynced

        def forget() -> None:
            machine.kill_at = None

        return forget

    def pause(self, machines: Sequence[Machine]) -> Undo:
        """SIGSTOP; their clocks go on."""
        stopped = [machine.process for machine in machines if machine.process is not None]
        for process in stopped:
            process.pause()

        def resume() -> None:
            for process in stopped:
                process.resume()

        return resume

    def suspend(self, machines: Sequence[Machine], ahead_us: int) -> Undo:
        """The machine sleeps: nothing runs, and on waking its clocks have jumped ahead."""
        resume = self.pause(machines)

        def wake() -> None:
            for machine in machines:
                machine.clock.jump(ahead_us)
            resume()

        return wake

    def flip(self, machine: Machine) -> Undo:
        """A bit flips in its memory: the next entry that it applies says to begin somewhere else."""
        process = machine.process
        if process is not None and process.node is not None and self.sim.is_azimuth:
            process.node.flip()  # type: ignore[attr-defined]  # of Azimuth's nodes only
            process.flipped = True
        return nothing

    def change_engine(self, machines: Sequence[Machine], version: str = NEWER_VERSION) -> Undo:
        """Their nodes are stopped and come back with an engine of that version, beside the others with
        theirs. Undone: they get back what they had, although it may not understand what was written since."""
        if not self.sim.is_azimuth:
            return nothing  # the others promise nothing about it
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
        """The links between these and all others."""
        inside = {machine.id for machine in machines}
        return [(a, b) for a, b in sorted(self.sim.network.links) if (a in inside) != (b in inside)]

    def isolate(self, machines: Sequence[Machine], direction: str = "both", *, clients: bool = False) -> Undo:
        """Cut off from all others. `in`: they hear nothing; `out`: no node hears them."""
        inside = {machine.id for machine in machines}
        links = self._border(machines)
        if direction != "both":
            links = [(a, b) for a, b in links if (a in inside) == (direction == "out")]
        for a, b in links:
            self.sim.network.cut(a, b)
        if clients:
            self.sim.client_cut |= inside

        def mend() -> None:
            for a, b in links:
                self.sim.network.mend(a, b)
            if clients:
                self.sim.client_cut -= inside

        return mend

    def topple(self, shard: ShardId, lag_us: int) -> Undo:
        """Each node that comes to lead the shard is cut off at once or soon, though not from its clients. The
        one before is back among the others `lag_us` later."""
        rng = random.Random(f"topple {self.sim.config.seed} {self.sim.world.now}")
        members = [machine for machine in self._members if machine.shard == shard]
        led: set[str] = set()
        over = False
        mend = nothing

        def watch() -> None:
            if over or self.sim.hostile_for_good:
                return
            for machine in members:
                if machine.node is None or not machine.node.leads:
                    led.discard(machine.id)
                elif machine.id not in led:
                    led.add(machine.id)
                    self.sim.world.after(rng.choice((0, 0, 5_000, 50_000)), partial(fall, machine))
            self.sim.world.after(TOPPLE_POLL_US, watch)

        def fall(machine: Machine) -> None:
            nonlocal mend
            if not over and not self.sim.hostile_for_good:
                self.sim.trace.fault(f"{machine.id} is cut off as a leader")
                self.sim.world.after(lag_us, mend)
                mend = self.isolate([machine])

        def stop() -> None:
            nonlocal over
            over = True
            mend()

        watch()
        return stop

    def delay_acks(self, leader: Machine, follower: Machine) -> Undo:
        """Two are cut off together, and what the follower acknowledges is stuck on its way. The others elect;
        the old leader comes back and is given its place again. Only then do those acknowledgements arrive."""
        network = self.sim.network
        members = [machine for machine in self._members if machine.shard == leader.shard]
        rest = [machine for machine in members if machine not in (leader, follower)]
        network.clog(follower.id, leader.id)
        stuck = [lambda: network.unclog(follower.id, leader.id)]
        leader_away = [self.cut([leader], rest), self.cut(rest, [leader])]
        follower_away = [self.cut([follower], rest), self.cut(rest, [follower])]

        def come_back() -> None:
            if leader_away and not self.sim.hostile_for_good:
                follower_away.append(self.cut([leader], [follower]))
                _undo(leader_away)
                give_back()

        def give_back() -> None:
            if not stuck or self.sim.hostile_for_good:
                return
            if leader.node is not None and leader.node.leads:
                _undo(stuck)
                return
            for machine in rest:
                if machine.node is not None and machine.node.leads:
                    self.transfer(machine)
            self.sim.world.after(GIVE_BACK_US, give_back)

        def mend() -> None:
            for acts in (leader_away, follower_away, stuck):
                _undo(acts)

        self.sim.world.after(ELECTED_US, come_back)
        return mend

    def cut(self, senders: Sequence[Machine], receivers: Sequence[Machine]) -> Undo:
        """One way: what these send to those is lost."""
        links = [(a.id, b.id) for a in senders for b in receivers if a is not b]
        for a, b in links:
            self.sim.network.cut(a, b)

        def mend() -> None:
            for a, b in links:
                self.sim.network.mend(a, b)

        return mend

    def clog(self, machines: Sequence[Machine]) -> Undo:
        """Messages to and from them pile up; unclogged link by link, in another order."""
        links = self._border(machines)
        for a, b in links:
            self.sim.network.clog(a, b)

        def unclog() -> None:
            order = list(links)
            # Its own chance: a fault that is left out must change no other draw.
            random.Random(f"unclog {self.sim.config.seed} {self.sim.world.now}").shuffle(order)
            for place, (a, b) in enumerate(order):
                self.sim.world.after(place * 5_000, lambda a=a, b=b: self.sim.network.unclog(a, b))  # type: ignore[misc]

        return unclog

    def slow(self, machines: Sequence[Machine], delay_us: int) -> Undo:
        links = [self.sim.network.links[ends] for ends in self._border(machines)]
        for link in links:
            link.slow_us += delay_us

        def mend() -> None:
            for link in links:
                link.slow_us = max(0, link.slow_us - delay_us)

        return mend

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

        def mend() -> None:
            for link in links:
                link.drop_percent = max(0.0, link.drop_percent - drop_percent)
                link.duplicate_percent = max(0.0, link.duplicate_percent - duplicate_percent)

        return mend

    # -- disks -----------------------------------------------------------------------------------------

    def disk_full(self, machines: Sequence[Machine]) -> Undo:
        for machine in machines:
            machine.disk.full = True

        def free() -> None:
            for machine in machines:
                machine.disk.full = False

        return free

    def disk_stall(self, machines: Sequence[Machine], duration_us: int) -> Undo:
        """Syncs that begin from now on end no sooner than this."""
        for machine in machines:
            machine.disk.stall_until = self.sim.world.now + duration_us

        def free() -> None:
            for machine in machines:
                machine.free_disk()

        return free

    def fail_sync(self, machine: Machine) -> Undo:
        """EIO once, then false success."""
        machine.disk.fail_syncs = 1
        return nothing

    def rot(self, machine: Machine) -> Undo:
        where = machine.disk.rot()
        if where:
            self.sim.trace.fault(f"{machine.id}: a bit flips in {where}")
        return nothing

    def wipe(self, machine: Machine) -> Undo:
        """Its disk is replaced by an empty one; until undone it is off. Without snapshots no peer could fill
        it again in time, so then it stays out."""
        if not machine.keeps_snapshots:
            return nothing
        machine.wanted = False
        machine.end(Ending.POWER)
        machine.wipe()
        return lambda: self.start([machine])

    def misdirect(self, machine: Machine) -> Undo:
        machine.disk.misdirect_next = True
        return nothing

    def misread(self, machines: Sequence[Machine]) -> Undo:
        """The next piece that each reads of a snapshot has a flipped bit, and the reader does not notice."""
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
        return nothing

    def jump_wall(self, machines: Sequence[Machine], by_us: int) -> Undo:
        for machine in machines:
            machine.clock.jump_wall(by_us)

        def back() -> None:
            for machine in machines:
                machine.clock.jump_wall(-by_us)

        return back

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
        """Delays each turn of the machine's engines by up to `delay_us`, also after a restart."""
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
        """Clients begin nothing."""
        self.sim.lulls += 1

        def end() -> None:
            self.sim.lulls -= 1

        return end

    def transfer(self, machine: Machine) -> Undo:
        process = machine.process
        if process is not None and process.node is not None and not process.paused:
            process.guarded(process.node.transfer)
        return nothing
