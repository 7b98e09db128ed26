"""Slot moves under faults: a slot has one owner at any time, no key is lost, and no deleted key returns."""

import re
from collections.abc import Callable, Sequence

from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.shard.routing.slots import key_slot
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.slot_moves.source import Phase
from azimuth.cluster.types import ShardId, Slot
from tests.sim.regressions.stage import MS, SECOND, SHARD, Stage
from tests.sim.regressions.table import Regression

TARGET = ShardId("0002")


class Move:
    """A two-shard stage with helpers to move the slot of its keys, by default from the first to the
    second."""

    def __init__(self, *kinds: str, **settings: object) -> None:
        self.stage = Stage(*kinds, shards=2, **settings)  # type: ignore[arg-type]  # passed through

    @property
    def slot(self) -> Slot:
        return key_slot(self.stage.sim.tags[SHARD].encode())

    def primary(self, shard: ShardId) -> Machine:
        self.stage.until(lambda: bool(self.stage.sim.primaries_of(shard)), f"a primary of {shard}")
        found = self.stage.sim.primary_of(shard)
        assert found is not None
        return found

    def start(self, source: ShardId = SHARD, to: ShardId = TARGET) -> Machine:
        """Start moving the slot and return the source's primary."""
        primary = self.primary(source)
        self.stage.node(primary).inner.moves.start([self.slot], to)
        return primary

    def until_phase(self, machine: Machine, *phases: Phase) -> None:
        def reached() -> bool:
            export = self.stage.node(machine).inner.moves.export
            return export is not None and export.phase in phases

        self.stage.until(reached, f"phase {phases[0].value}", SECOND)

    def until_owner(self, shard: ShardId) -> None:
        self.stage.until(lambda: self.stage.sim.owner(self.slot) == shard, f"the slot is {shard}'s")
        self.stage.until(lambda: self.stage.sim._settled(), "everything is over")

    def fill(self, keys: int, owner: ShardId = SHARD) -> None:
        """Write `keys` extra keys into the slot, so that the move needs several batches."""
        wire = self.stage.wire(self.primary(owner))
        for number in range(keys):
            wire.send("SET", f"{{{self.stage.sim.tags[SHARD]}}}filling{number}", "x")
        self.stage.go(200 * MS)


def _under_load() -> list[str]:
    """Move the slot there and back three times under load. Every operation must succeed."""
    move = Move("register", "counter", "list", "queue", op_timeout_us=5 * SECOND)
    stage = move.stage

    def script() -> None:
        ops = []
        for source, to in [(SHARD, TARGET), (TARGET, SHARD)] * 3:
            move.start(source, to)
            for _ in range(60):
                ops += [stage.set(), stage.incr(), stage.rpush(), stage.get()]
                stage.go(MS)
            move.until_owner(to)
        for op in ops:
            stage.done(op)
        doubts = [op.number for op in ops if op.result is not Result.OK]
        stage.expect(not doubts, f"{len(doubts)} operations failed, or are in doubt, and nothing had")

    return stage.play(script)


def _dies_in(phase: Phase, victims: Sequence[ShardId], lose: bool) -> list[str]:
    """Kill the primaries of `victims` when the move reaches `phase`, and retry the move if it was aborted."""
    move = Move("list", "counter", op_timeout_us=5 * SECOND)
    stage = move.stage

    def script() -> None:
        for _ in range(5):
            stage.acked(stage.rpush())
            stage.acked(stage.incr())
        move.fill(120)
        source = move.start()
        move.until_phase(source, phase)
        dead = [source if shard == SHARD else move.primary(TARGET) for shard in victims]
        stage.kill(*dead, power=lose)
        stage.go(2 * SECOND)
        stage.acked(stage.rpush())
        stage.start(*dead)
        stage.settle()
        if stage.sim.owner(move.slot) == SHARD:
            move.start()
        move.until_owner(TARGET)
        stage.acked(stage.rpush())

    return [f"{phase.value} {' '.join(victims)}: {line}" for line in stage.play(script)]


def _decision_is_cut_off() -> list[str]:
    """Cut the source's primary off from its followers, but not from the target, during a move.

    It cannot commit the decision, so its successor still owns the slot.
    """
    move = Move("register", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        stage.acked(stage.set())
        source = move.start()
        move.until_phase(source, Phase.DECIDE)
        for other in stage.others(source):
            stage.cut(source, other)
        stage.go(SECOND)
        for machine in [move.primary(TARGET), stage.primary(but=source)]:
            stage.done(stage.set(machine))
            stage.done(stage.get(machine))
        stage.heal()
        stage.settle()

    return stage.play(script)


def _write_during_decision() -> list[str]:
    """Send a write while the decision is not committed yet. The copy is complete, so the write must wait and
    then run at the target."""
    move = Move("counter", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        stage.acked(stage.incr())
        source = move.start()
        move.until_phase(source, Phase.DECIDE)
        for other in stage.others(source):
            stage.sim.network.clog(other.id, source.id)
        write = stage.incr(source)
        stage.go(20 * MS)
        move.until_phase(source, Phase.DECIDE)  # fails if the decision has committed meanwhile
        for other in stage.others(source):
            stage.sim.network.unclog(other.id, source.id)
        stage.acked(write)
        move.until_owner(TARGET)

    return stage.play(script)


def _replicas_read() -> list[str]:
    """Read from replicas of both shards during moves. None may return an empty list.

    A replica of the old owner is paused until the slot's keys are deleted, and replicas apply their feed
    slowly.
    """
    move = Move("list", engine_lag_us=20 * MS, op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        for _ in range(5):
            stage.acked(stage.rpush())
        for source, to in [(SHARD, TARGET), (TARGET, SHARD)] * 5:
            stage.settle()
            members = [m for m in stage.sim.machines_in_order if m.shard in (source, to)]
            replicas = [m for m in members if m not in (move.primary(source), move.primary(to))]
            wires = {machine.id: stage.wire(machine) for machine in replicas}
            sleeper = next(machine for machine in replicas if machine.shard == source)
            for wire in wires.values():
                wire.send("READONLY")
            stage.go(MS)
            assert sleeper.process is not None
            sleeper.process.pause()
            move.until_phase(move.start(source, to), Phase.DECIDE)
            for _ in range(20):  # after the record that gives the slot away, before the map update
                stage.go(100)
                wires[sleeper.id].send("LLEN", stage.key("list"))
            for _ in range(200):
                for wire in wires.values():
                    wire.send("LLEN", stage.key("list"))
                stage.go(MS)
            sleeper.process.resume()
            move.until_owner(to)
            for node, wire in wires.items():
                stage.expect(b":0\r" not in wire.take(), f"{node} shows an empty list")

    return stage.play(script)


def scenario_35_slot_move() -> list[str]:
    lines = _under_load() + _decision_is_cut_off() + _write_during_decision() + _replicas_read()
    for phase in (Phase.VERIFY, Phase.HOLD, Phase.COPY, Phase.DECIDE, Phase.TELL, Phase.END):
        for victims in ([SHARD], [TARGET], [SHARD, TARGET]):
            lines += _dies_in(phase, victims, lose=phase is Phase.DECIDE)
    return lines


def _piece_is_lost() -> list[str]:
    """Drop the first batches of a move for a while. The source must wait until all of them are committed."""
    move = Move("list", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        for _ in range(3):
            stage.acked(stage.rpush())
        move.fill(120)
        source, target = move.start(), move.primary(TARGET)
        move.until_phase(source, Phase.COPY)
        stage.cut(source, target)
        stage.go(150 * MS)
        stage.heal()
        move.until_owner(TARGET)
        engine = stage.node(target).engine
        stage.expect(engine is not None and len(engine.keys()) == 121, "keys were lost on their way")

    return stage.play(script)


def _other_lane() -> list[str]:
    """Check that a move includes writes of a RESP3 client, which uses a different lane than the copy."""
    move = Move("counter", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        stage.acked(stage.incr())
        for source, to in [(SHARD, TARGET), (TARGET, SHARD)] * 10:
            wire = stage.wire(move.primary(source))
            wire.send("HELLO", "3")
            stage.go(MS)
            move.start(source, to)
            while stage.sim.owner(move.slot) == source:
                wire.send("INCR", stage.key("counter") + "3")
                stage.go(30)
            move.until_owner(to)
            acknowledged = [int(number) for number in re.findall(rb"^:(\d+)\r$", wire.take(), re.M)]
            reader = stage.wire(move.primary(to))
            reader.send("GET", stage.key("counter") + "3")
            stage.go(10 * MS)
            counted = int(reader.take().split()[1])
            stage.expect(
                acknowledged[-1] <= counted, f"{acknowledged[-1]} was acknowledged, and {counted} is there"
            )

    return stage.play(script)


def _effects_without_keys() -> list[str]:
    """Write keys that the node cannot extract from the effects, after the move's SCAN has passed them."""
    move = Move("register")
    stage = move.stage

    def script() -> None:
        move.fill(2500)
        source = move.start()
        node = stage.node(source).inner
        node._shard_host.keys_of = lambda effect: None
        move.until_phase(source, Phase.COPY)
        wire, sent = stage.wire(source), 0
        while node.moves.export is not None and node.moves.export.phase is Phase.COPY:
            wire.send("SET", f"{{{stage.sim.tags[SHARD]}}}late{sent}", "x")
            stage.go(MS // 10)
            sent += 1
        move.until_owner(TARGET)
        acked = wire.take().count(b"+OK")
        found = stage.wire(move.primary(TARGET))
        for number in range(sent):
            found.send("GET", f"{{{stage.sim.tags[SHARD]}}}late{number}")
        stage.go(200 * MS)
        there = found.take().count(b"$1\r\nx")
        stage.expect(acked > 0 and there >= acked, f"{acked} keys were written, {there} have moved")

    return stage.play(script)


def scenario_36_slot_copied_whole() -> list[str]:
    return _piece_is_lost() + _other_lane() + _effects_without_keys()


def _given_up(end: Callable[[Move, Machine], None]) -> list[str]:
    """Abort a half-finished move, then delete keys at the source. The next move must not bring them back."""
    move = Move("list", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        stage.acked(stage.rpush())
        move.fill(120)
        source, target = move.start(), move.primary(TARGET)
        move.until_phase(source, Phase.COPY)
        stage.until(lambda: len(stage.node(target).engine.keys()) > 0, "the first keys")  # type: ignore[union-attr]
        end(move, source)
        stage.go(SECOND)
        stage.heal()
        stage.start(source)
        stage.settle()
        stage.expect(stage.sim.owner(move.slot) == SHARD, "test setup failed: the move was not aborted")
        wire = stage.wire(move.primary(SHARD))
        for number in range(120):
            wire.send("DEL", f"{{{stage.sim.tags[SHARD]}}}filling{number}")
        stage.go(200 * MS)
        move.start()
        move.until_owner(TARGET)
        engine = stage.node(move.primary(TARGET)).engine
        stage.expect(engine is not None and len(engine.keys()) == 1, "deleted keys are back")

    return stage.play(script)


def _lose_target(move: Move, source: Machine, to: ShardId = TARGET) -> None:
    """Cut the source off from the target, and cancel its move."""
    for machine in move.stage.sim.machines_in_order:
        if machine.shard == to:
            move.stage.cut(source, machine)
    export = move.stage.node(source).inner.moves.export
    assert export is not None and export.cancel()


def _lose_source(move: Move, source: Machine) -> None:
    move.stage.kill(source)


def _again_at_once() -> list[str]:
    """Repeatedly start a move right after an aborted one. Cleaning up leftovers must not delete new keys."""
    move = Move("list", op_timeout_us=3 * SECOND)
    stage = move.stage

    def script() -> None:
        stage.acked(stage.rpush())
        source, to = SHARD, TARGET
        for _ in range(12):
            move.fill(120, source)
            giver, taker = move.start(source, to), move.primary(to)
            move.until_phase(giver, Phase.COPY)
            engine = stage.node(taker).engine
            assert engine is not None
            stage.until(lambda: len(engine.keys()) > 0, "the first keys")  # noqa: B023
            _lose_target(move, giver, to)
            wire = stage.wire(giver)
            for number in range(120):
                wire.send("DEL", f"{{{stage.sim.tags[SHARD]}}}filling{number}")
            stage.go(50 * MS)
            stage.heal()
            moves = stage.node(giver).inner.moves
            stage.until(lambda: moves.export is None, "the end of the first")  # noqa: B023
            move.start(source, to)
            move.until_owner(to)
            stage.expect(len(engine.keys()) == 1, f"there should be one key, and there are {engine.keys()}")
            source, to = to, source

    return stage.play(script)


def _swapped_back_at_once() -> list[str]:
    """Let two shards swap slots, and swap them back before either has deleted its leftovers. Each offer then
    waits for the other shard's cleanup."""
    move = Move("list")
    stage = move.stage

    def script() -> None:
        first, second = (stage.node(move.primary(shard)).inner.moves for shard in (SHARD, TARGET))
        slots = [Slot(0)], [Slot(16383)]
        sweeps = first._sweep, second._sweep
        first._sweep = second._sweep = lambda slots: None  # no cleanup begins
        exports = first.start(slots[0], TARGET), second.start(slots[1], SHARD)
        stage.until(lambda: all(it.phase is Phase.OVER for it in exports), "both slots are given", SECOND)
        stage.expect(bool(first.record.leftovers and second.record.leftovers), "a shard has no leftovers")
        exports = first.start(slots[1], TARGET), second.start(slots[0], SHARD)
        first._sweep, second._sweep = sweeps
        stage.until(lambda: not any(it.left for it in exports), "both slots are back", 5 * SECOND)

    return stage.play(script)


def scenario_37_move_given_up() -> list[str]:
    return _given_up(_lose_target) + _given_up(_lose_source) + _again_at_once() + _swapped_back_at_once()


REGRESSIONS = (
    Regression(
        35,
        "slot-move",
        "A slot has one owner at any time, whichever node dies while it moves.",
        scenario_35_slot_move,
    ),
    Regression(
        36,
        "slot-copied-whole",
        "The source gives a slot away when all of its keys are committed in the target, and no earlier.",
        scenario_36_slot_copied_whole,
    ),
    Regression(
        37,
        "move-given-up",
        "The leftovers of an aborted move are deleted before the next move.",
        scenario_37_move_given_up,
    ),
)
