"""Makes a command collide with *rivals*, which are other operators' commands for the same shard or slots.

- An *overtaken* command is suspended before some of its requests, while rivals run or members fail.
- An *abandoned* command is killed before a request. After the rivals, its operator repeats or undoes it.
- A *raced* command keeps running. Its rivals start when a log gets a new entry, and meanwhile that entry
  cannot commit, the other shards cannot learn of it, or they receive a data file.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import partial
from typing import Final

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.sim.cluster import SimCluster
from azimuth.cluster.sim.faults.basic import Undo, nothing
from azimuth.cluster.sim.faults.restore import STEP_US_MAX, Loading
from azimuth.cluster.sim.operators.choices import Choices
from azimuth.cluster.sim.operators.commands import Command
from azimuth.cluster.sim.operators.platform import Directory
from azimuth.cluster.sim.operators.process import CommandProcess
from azimuth.cluster.types import ShardId

REQUEST_NUMBERS: Final = (1, 1, 1, 2, 2, 3)  # the changing request before which a command is stopped
OVERTAKINGS_MAX: Final = 2
SUSPENDED_S_MAX: Final = 3.0
FAILURE_US: Final = 1_400_000  # long enough for a leader to notice, and for a request to time out
SLOW_COMMIT_US: Final = 120_000
_RACE_CHANCES: Final = {
    EntryKind.SLOTS: 0.3,
    EntryKind.MEMBERSHIP: 0.5,
    EntryKind.CONTROL: 1.0,
    EntryKind.RECORD: 0.5,
}


@dataclass(slots=True)
class Run:
    """One execution of a command line."""

    line: str
    command: Command
    directory: Directory
    process: CommandProcess
    was_reached: bool = False
    ended_us: int = 1 << 62
    collisions: int = 0
    collides_late: bool = False  # only between reaching its goal and its end


class Collisions:
    def __init__(
        self, sim: SimCluster, choices: Choices, start_rival: Callable[[str, Run], Run | None]
    ) -> None:
        """`start_rival(line, run)` starts `line` in another directory than that of `run`, if one is free."""
        assert sim.safety is not None
        self._sim, self._choices, self._start_rival = sim, choices, start_rival
        self._raced: list[Run] = []
        sim.safety.on_proposed.add(self._on_proposed)

    def arrange(self, run: Run) -> None:
        """Prepare the collision that the interruption of `run` names, if any."""
        process = run.process
        run.collides_late = run.line.startswith("slots") and process.rng.random() < 0.4
        if process.interruption == "raced" and run.line.startswith(("az drain", "upgrade", "shard remove")):
            process.interruption = "overtaken"  # it stops nodes because of what it has read earlier
        if process.interruption == "overtaken" and not run.collides_late:
            process.on_change.add(lambda number: self._overtake(run))
        elif process.interruption == "abandoned":
            wanted = process.rng.choice(REQUEST_NUMBERS)
            process.on_change.add(lambda number: process.kill() if number == wanted else None)
        if process.interruption in ("raced", "overtaken"):
            self._raced.append(run)

    def run_rivals(
        self, run: Run, count: int, on_done: Callable[[], None], lines: Sequence[str] = ()
    ) -> None:
        """Run `lines`, and then `count` further rivals of `run`, one after another."""
        rng = run.process.rng
        if count and not lines:
            count, lines = count - 1, self._choices.choose_rival(run.line, rng)
        if not lines or (rival := self._start_rival(lines[0], run)) is None:
            on_done()
            return
        process, wanted = rival.process, rng.choice(REQUEST_NUMBERS) + 1
        process.on_exit.add(partial(self.run_rivals, run, count, on_done, lines[1:]))
        if len(lines) == 1 and rng.random() < 0.15:
            process.on_change.add(lambda number: process.kill() if number == wanted else None)

    def _overtake(self, run: Run) -> None:
        sim, rng, resume = self._sim, run.process.rng, run.process.waker()
        if run.collisions == OVERTAKINGS_MAX or sim.faults_are_permanent or rng.random() < 0.4:
            return
        run.collisions += OVERTAKINGS_MAX if run.line.startswith("shard add") else 1
        sim.trace.event(run.process.name, "command_overtaken", {})
        if run.line.startswith(("node", "replica")) and rng.random() < 0.25:
            self._fail_members(run, ShardId(run.line.split()[2][:4]))
            sim.world.after(FAILURE_US // 2, resume)
        else:
            sim.world.after(0, partial(self.run_rivals, run, rng.choice((1, 1, 2)), resume))
            if rng.random() < 0.2:
                sim.world.after(rng.randrange(SLOW_COMMIT_US), resume)
        run.process.sleep(SUSPENDED_S_MAX)

    def _fail_members(self, run: Run, shard: ShardId) -> None:
        """Kill a minority of `shard`. Another member may lose its disk, and cannot recover without them."""
        sim, rng = self._sim, run.process.rng
        members = sim.members_of(shard)
        followers = [it for it in members if it.node is not None and not it.node.leads]
        dead = rng.sample(followers, min(len(followers), max(0, len(members) - 1) // 2))
        victims = [it for it in followers if it not in dead and it.az == sim.config.azs[sim.config.victim]]
        sim.trace.fault(f"kill {' '.join(it.id for it in dead)}")
        end_after(sim, FAILURE_US, sim.faults.kill(dead, lose_unsynced=False))
        if victims and all(it.kind != "lose_member" for it in sim.config.faults):
            sim.trace.fault(f"wipe {victims[0].id}")
            sim.world.after(0, sim.faults.wipe(victims[0]))

    def _on_proposed(self, shard: ShardId, entry: Entry) -> None:
        self._raced = [it for it in self._raced if it.process.is_alive and not it.collisions]
        for run in () if self._sim.faults_are_permanent else self._raced:
            chance = 0 if run.collides_late else _RACE_CHANCES.get(entry.kind, 0)
            if run.was_reached or run.process.rng.random() < chance:
                run.collisions += 1
                self._sim.trace.event(
                    run.process.name, "command_raced", {"shard": shard, "entry": entry.kind.name}
                )
                self._sim.world.after(0, partial(self.run_rivals, run, 1, self._disturb(run, shard, entry)))

    def _disturb(self, run: Run, shard: ShardId, entry: Entry) -> Undo:
        """Hinder the effect of the new `entry` of `shard` for a while. Returns the function to call after the
        rivals."""
        sim, draw, members = self._sim, run.process.rng.random(), self._sim.members_of(shard)
        if entry.kind is EntryKind.RECORD and draw < 0.5:
            sim.world.after(0, partial(self._upload_to_others, shard))
            return nothing
        if entry.kind is EntryKind.SLOTS and draw < 0.85:
            sim.trace.fault(f"isolate shard {shard}")
            return end_after(sim, FAILURE_US, sim.faults.isolate(members))
        duration_us = FAILURE_US if entry.kind is EntryKind.CONTROL else SLOW_COMMIT_US
        sim.trace.fault(f"disk_stall shard {shard}")
        sim.faults.disk_stall(members, duration_us)
        return nothing

    def _upload_to_others(self, shard: ShardId) -> None:
        for primary in filter(None, (self._sim.primary_of(it) for it in self._sim.tags if it != shard)):
            self._sim.trace.fault(f"load {primary.id}")
            Loading(self._sim, primary).go_on(STEP_US_MAX // 30)


def end_after(sim: SimCluster, duration_us: int, undo: Undo) -> Undo:
    """Call `undo` after `duration_us`, or when the returned function is called before that."""
    pending = [undo]

    def end() -> None:
        if pending and not sim.faults_are_permanent:
            pending.pop()()

    sim.world.after(duration_us, end)
    return end
