"""A whole shard under a hypothesis state machine: every read includes all earlier acknowledged writes.

The shard is a `Stage`: three nodes, WALs on disks that lose unsynced data, real sessions and the model
engine. Hypothesis, not the simulator, draws and shrinks which faults happen, when, and for how long.

`Durable` compares every read with the writes acknowledged before it began. The simulator's `Safety` ends the
run at the first broken invariant. At the end everything is healed, the replicas must converge within a minute
of virtual time, and the checkers get the whole history. Synced data is never corrupted here, because that
needs a fault budget (`cluster/sim/faults/basic.py`).
"""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Literal

import pytest
from hypothesis import note
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.sim.client import Driver
from azimuth.cluster.sim.faults.basic import Undo
from azimuth.cluster.sim.machine.process import KILL_POINTS, Machine
from azimuth.cluster.sim.simulation import Broken
from azimuth.cluster.types import NodeId
from tests.sim.regressions.stage import MS, SECOND, SHARD, ScriptClient, Stage
from tests.sim.stateful import budget

pytestmark = pytest.mark.nightly

KINDS = ("list", "counter", "register", "transaction")
TARGETS = ("primary", "first", "second", "third")
TARGET = st.sampled_from(TARGETS)
FOR_US = st.integers(0, 4 * MS) | st.integers(10 * MS, 100 * MS) | st.integers(100 * MS, SECOND)
LASTS_US = st.integers(0, 10 * MS) | st.integers(100 * MS, 500 * MS) | st.integers(500 * MS, 3 * SECOND)
CLIENT = st.integers(0, 2)
JUMP_EVERY_US = 200 * MS
OPS_PER_SECOND = 40.0  # per driver


@dataclass
class Durable:
    """A checker that every read includes the writes acknowledged before it began."""

    judged: set[int] = field(default_factory=set)  # operations already processed
    pushed: list[Op] = field(default_factory=list)  # acknowledged RPUSHes
    counted: list[Op] = field(default_factory=list)  # acknowledged INCRs
    reads: int = 0

    def take_in(self, history: list[Op]) -> None:
        ended = [op for op in history if op.result is Result.OK and op.number not in self.judged]
        self.judged |= {op.number for op in ended}
        self.pushed += [op for op in ended if op.command == "RPUSH"]
        self.counted += [op for op in ended if op.command == "INCR"]
        for op in ended:
            if op.command == "LRANGE":
                self._judge_list(op)
            elif op.command == "GET" and op.workload == "counter":
                self._judge_counter(op, [other for other in history if other.command == "INCR"])

    def _judge_list(self, read: Op) -> None:
        self.reads += 1
        assert isinstance(read.reply, list)
        for push in self.pushed:
            if push.ended_us < read.began_us:
                assert push.argument in read.reply, f"{push.argument} was acknowledged; {read} lacks it"
                assert read.reply.index(push.argument) + 1 == push.reply, f"{push} has moved in {read}"

    def _judge_counter(self, read: Op, increments: list[Op]) -> None:
        self.reads += 1
        assert isinstance(read.reply, int)
        least = sum(op.ended_us < read.began_us for op in self.counted)
        most = sum(op.result is not Result.FAIL and op.began_us < read.ended_us for op in increments)
        assert least <= read.reply <= most, (
            f"the counter is between {least} and {most}, {read} says otherwise"
        )


class Shard(RuleBasedStateMachine):
    @initialize(
        seed=st.integers(0, 255),
        read_mode=st.sampled_from(["lease", "quorum"]),
        sync_max_us=st.sampled_from([400, 2_000, 20_000]),
        tiny_log=st.booleans(),
        tiny_messages=st.booleans(),
    )
    def begin(
        self,
        seed: int,
        read_mode: Literal["lease", "quorum"],
        sync_max_us: int,
        tiny_log: bool,
        tiny_messages: bool,
    ) -> None:
        """Boot the shard. `seed` draws delays, sync times and election timeouts.

        `tiny_log` uses 4 kB segments and no cache. `tiny_messages` sends entries one by one.
        """
        raft = RaftConfig()
        if tiny_messages:
            raft = RaftConfig(
                inflight_messages_max=1, message_bytes_max=100, cache_bytes_max=1_000, apply_bytes_max=100
            )
        self.stage = Stage(
            *KINDS,
            seed=seed,
            read_mode=read_mode,
            sync_max_us=sync_max_us,
            segment_bytes=4 << 10 if tiny_log else 256 << 10,
            wal_cache_bytes=0 if tiny_log else 1 << 20,
            raft=raft,
            restart_us=50 * MS,
            op_timeout_us=400 * MS,
        )
        self.sim = self.stage.sim
        self.durable = Durable()
        self.clients = [self.stage.client() for _ in range(3)]
        self.jumped_us: dict[NodeId, int] = {}
        self.red = False
        self._guarded(self.sim._boot)
        self._work()

    def _work(self) -> None:
        """Start background clients, in addition to the operations that hypothesis draws."""
        self.sim.accepting = True
        self.drivers = [
            Driver(self.stage.client(), self.stage.workload(kind), OPS_PER_SECOND, 2)
            for kind in ("list", "register")
        ]
        for driver in self.drivers:
            driver.start()

    # -- which node, and for how long ---------------------------------------------------------------------

    def _machine(self, node: str) -> Machine:
        """Return the machine for a target name. "primary" falls back to the leader, then to the first
        node."""
        machines = self.sim.machines_in_order
        if node == "primary":
            return self.sim.primary_of(SHARD) or self.sim.leader_of(SHARD) or machines[0]
        return machines[TARGETS.index(node) - 1]

    def _guarded(self, act: Callable[[], object]) -> None:
        """Run `act`, and fail the example if the simulator has found a violation."""
        try:
            act()
        except Broken:
            pass
        if self.sim.violations:
            self._report_failure()
            raise AssertionError("; ".join(f"{item.kind}: {item.text}" for item in self.sim.violations))

    def _report_failure(self) -> None:
        """Mark the example as failed, which skips the final checks, and print the history."""
        self.red = True
        for op in self.sim.history:
            note(str(op))

    def _go(self, us: int) -> None:
        """Advance time until the next step. The background clients keep working."""
        self._guarded(lambda: self.sim.go(us))

    def _break(self, undo: Undo, lasts_us: int, us: int) -> None:
        """Schedule `undo` after `lasts_us`, then advance time by `us`."""
        self.sim.world.after(lasts_us, undo)
        self._go(us)

    # -- what clients do ---------------------------------------------------------------------------------

    @rule(client=CLIENT, kinds=st.lists(st.sampled_from(KINDS), min_size=1, max_size=8), us=FOR_US)
    def write(self, client: int, kinds: list[str], us: int) -> None:
        """Start a burst of writes without waiting for their replies."""
        acts = {
            "list": self.stage.rpush,
            "counter": self.stage.incr,
            "register": self.stage.set,
            "transaction": self.stage.transaction,
        }
        for kind in kinds:
            self._guarded(lambda kind=kind: acts[kind](client=self.clients[client]))  # type: ignore[misc]
        self._go(us)

    @rule(client=CLIENT, kind=st.sampled_from(KINDS), at=st.none() | TARGET, us=FOR_US)
    def read(self, client: int, kind: str, at: str | None, us: int) -> None:
        """Start a read at the node `at`, which must return committed data or redirect. None lets the client
        choose."""
        self._read(kind, at, self.clients[client])
        self._go(us)

    def _read(self, kind: str, at: str | None, client: ScriptClient) -> None:
        (request,) = self.stage.workload(kind).final_reads()
        machine = None if at is None else self._machine(at)
        self._guarded(lambda: self.stage.begin(kind, request, machine, client))

    @rule()
    def wait(self) -> None:
        """Wait until there is a primary and the drawn operations have finished."""

        def is_idle() -> bool:
            return self.sim.all_serve() and not any(client.outstanding for client in self.clients)

        if not is_idle():
            self._guarded(lambda: self.sim.go(5 * SECOND, is_idle))

    # -- what breaks, for how long, and how long until the next step -------------------------------------

    @rule(node=TARGET, power=st.booleans(), lasts_us=LASTS_US, us=FOR_US)
    def kill(self, node: str, power: bool, lasts_us: int, us: int) -> None:
        self._break(self.sim.faults.kill([self._machine(node)], lose_unsynced=power), lasts_us, us)

    @rule(power=st.booleans(), lasts_us=st.just(0) | LASTS_US, us=FOR_US)
    def kill_all(self, power: bool, lasts_us: int, us: int) -> None:
        self._break(self.sim.faults.kill(self.sim.machines_in_order, lose_unsynced=power), lasts_us, us)

    @rule(node=TARGET, point=st.sampled_from(KILL_POINTS), power=st.booleans(), us=FOR_US)
    def kill_at(self, node: str, point: str, power: bool, us: int) -> None:
        """Kill the node when it next reaches the kill point. The supervisor restarts it."""
        self.sim.faults.kill_at(self._machine(node), KILL_POINTS.index(point), lose_unsynced=power)
        self._go(us)

    @rule(node=TARGET, ahead_us=st.just(0) | FOR_US, lasts_us=LASTS_US, us=FOR_US)
    def stop(self, node: str, ahead_us: int, lasts_us: int, us: int) -> None:
        """Pause the node, and resume it with its clocks advanced by `ahead_us`."""
        self._break(self.sim.faults.suspend([self._machine(node)], ahead_us), lasts_us, us)

    @rule(
        node=TARGET, how=st.sampled_from(["both", "in", "out", "clients too"]), lasts_us=LASTS_US, us=FOR_US
    )
    def isolate(self, node: str, how: str, lasts_us: int, us: int) -> None:
        clients = how == "clients too"
        direction = "both" if clients else how
        undo = self.sim.faults.isolate([self._machine(node)], direction, clients=clients)
        self._break(undo, lasts_us, us)

    @rule(sender=TARGET, receiver=TARGET, lasts_us=LASTS_US, us=FOR_US)
    def cut(self, sender: str, receiver: str, lasts_us: int, us: int) -> None:
        """Cut one direction of a link."""
        undo = self.sim.faults.cut([self._machine(sender)], [self._machine(receiver)])
        self._break(undo, lasts_us, us)

    @rule(node=TARGET, lasts_us=LASTS_US, us=FOR_US)
    def clog(self, node: str, lasts_us: int, us: int) -> None:
        self._break(self.sim.faults.clog([self._machine(node)]), lasts_us, us)

    @rule(
        node=TARGET, how=st.sampled_from(["full", "stalls", "one sync fails"]), lasts_us=LASTS_US, us=FOR_US
    )
    def break_disk(self, node: str, how: str, lasts_us: int, us: int) -> None:
        machines, faults = [self._machine(node)], self.sim.faults
        if how == "full":
            undo = faults.disk_full(machines)
        elif how == "stalls":
            undo = faults.disk_stall(machines, 3 * SECOND)
        else:
            undo = faults.fail_sync(machines[0])
        self._break(undo, lasts_us, us)

    @rule(node=TARGET, how=st.sampled_from(["dies", "hangs", "loses its feed"]), us=FOR_US)
    def break_engine(self, node: str, how: str, us: int) -> None:
        machine, faults = self._machine(node), self.sim.faults
        if how == "dies":
            self._guarded(lambda: faults.kill_engine(machine))
        elif how == "hangs":
            self._guarded(lambda: faults.hang_engine(machine, 10 * us))
        else:
            self._guarded(lambda: faults.break_feed(machine))
        self._go(us)

    @rule(node=TARGET, ahead_us=FOR_US, us=FOR_US)
    def jump_clock(self, node: str, ahead_us: int, us: int) -> None:
        """Jump the node's clock ahead, subject to the rate limit explained in test_stateful_raft.py."""
        machine, now = self._machine(node), self.sim.world.now
        if now - self.jumped_us.get(machine.id, -JUMP_EVERY_US) >= JUMP_EVERY_US:
            self.jumped_us[machine.id] = now
            self.sim.faults.jump_clock([machine], ahead_us)
        self._go(us)

    @rule(node=TARGET, us=FOR_US)
    def transfer(self, node: str, us: int) -> None:
        self._guarded(lambda: self.sim.faults.transfer(self._machine(node)))
        self._go(us)

    # -- what must hold ----------------------------------------------------------------------------------

    @invariant()
    def acknowledged_writes_are_read(self) -> None:
        if hasattr(self, "sim"):
            try:
                self.durable.take_in(self.sim.history)
            except AssertionError:
                self._report_failure()
                raise

    def teardown(self) -> None:
        if not hasattr(self, "sim") or self.red:
            return
        self.sim.accepting = False
        for driver in self.drivers:
            driver.stop()
        self._guarded(self.sim._heal_everything)
        self._guarded(self.sim._converge)
        self.acknowledged_writes_are_read()
        outcome = self.sim._outcome()
        assert not outcome.violations, outcome.violations
        assert not self.sim.trace.marks["peer_forgot_entries"], "a follower denied what it had acknowledged"
        assert not any(machine.corrupt for machine in self.sim.machines_in_order), "a disk was given up"


TestShard = Shard.TestCase
TestShard.settings = budget(examples=4, steps=40)
