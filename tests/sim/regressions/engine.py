"""Engines and writes: what a reply guarantees, what a replica holds, and which node may answer."""

from collections.abc import Callable

from azimuth.cluster.raft.messages import Entry, EntryKind
from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.stream import encode_effects
from azimuth.cluster.sim.client import Driver
from azimuth.cluster.sim.machine.process import KILL_POINTS, SNAPSHOT_POINTS, Machine
from azimuth.cluster.types import Index
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression


class Chopper:
    """A proxy between an engine and its node that splits the tap.

    It delivers only the first `keep(data)` bytes of the next effects, and holds the rest until `release`.
    """

    def __init__(self, stage: Stage, machine: Machine) -> None:
        engine = stage.node(machine).engine
        assert engine is not None
        self._events = engine.events
        self._held: list[bytes] = []
        self.keep: Callable[[bytes], int] | None = None
        self.arrived = 0
        engine.events = self  # type: ignore[assignment]  # other events are forwarded

    def __getattr__(self, name: str) -> object:
        return getattr(self._events, name)

    def on_effects(self, data: bytes) -> None:
        if self._held:
            self._held.append(data)
            return
        if self.keep is not None:
            kept = self.keep(data)
            self.keep = None
            self._held = [data[kept:]]
            data = data[:kept]
            self.arrived += 1
        if data:
            self._events.on_effects(data)

    def release(self) -> None:
        held, self._held = self._held, []
        for data in held:
            self._events.on_effects(data)


# -- what a reply means ------------------------------------------------------------------------------------


@played_on(lambda: Stage("register", "counter", "transaction"))
def _ambiguous(stage: Stage, begin: Callable[[Stage, Machine], Op], *, survives: bool) -> None:
    """Depose a primary between appending and committing a write, which must then end in doubt.

    With `survives`, a replica has the entry and the next primary commits it. Otherwise the entry is lost.
    """
    stage.acked(stage.set())
    stage.settle()
    primary = stage.primary()
    near, far = stage.others(primary)
    stage.cut(near, primary)
    stage.cut(far, primary)
    stage.cut(primary, far)
    if not survives:
        stage.cut(primary, near)
    op = begin(stage, primary)
    stage.go(5 * MS)
    read = stage.get(primary)
    stage.done(op)
    stage.done(read)
    stage.expect(op.result is Result.DOUBT, f"the write ended as {op.result.value}")
    if begin is Stage.set:  # only SET writes the key that is read
        stage.expect(read.result is Result.FAIL, f"the read ended as {read.result.value}")
    stage.heal()
    stage.primary()


def scenario_23_ambiguous_write() -> list[str]:
    begins: list[Callable[[Stage, Machine], Op]] = [Stage.set, Stage.incr, Stage.transaction]
    return [
        line
        for begin in begins
        for survives in (True, False)
        for line in _ambiguous(begin, survives=survives)
    ]


# -- exactly once, and atomically --


def _killed_at(point: str, *, power: bool) -> list[str]:
    """Kill a process at the kill point `point` while three INCRs are in flight.

    For a kill point that requires a snapshot, send as many INCRs as it takes.
    """
    stage = Stage("counter", restart_us=50 * MS, snapshot_bytes=400 if point in SNAPSHOT_POINTS else 0)

    def script() -> None:
        stage.acked(stage.incr())
        stage.settle()
        primary = stage.primary()
        victims = stage.others(primary) if point in ("promote", "feed") else [primary]
        for victim in victims[: 1 if point == "feed" else None]:
            victim.kill_at, victim.kill_loses = point, power
        ops = [stage.incr(primary) for _ in range(3)]
        stage.go(3 * MS)
        if point == "promote":
            stage.kill(primary, power=power)
        elif point == "demote":
            stage.isolate(primary)
        for op in ops:
            stage.done(op)

        def died() -> bool:
            return any(victim.incarnations > 1 or victim.process is None for victim in victims)

        for _ in range(200 if point in SNAPSHOT_POINTS else 0):
            if died():
                break
            stage.done(stage.incr())
        stage.until(died, f"a death at {point}")
        stage.heal()
        stage.start(primary)
        stage.acked(stage.incr(stage.primary()))

    return [f"killed at {point}: {line}" for line in stage.play(script)]


@played_on(lambda: Stage("counter"))
def _feed_breaks_inside_an_entry(stage: Stage) -> None:
    """Break a replica's feed after its engine has applied the first of several INCRs of one entry."""
    stage.acked(stage.incr())
    stage.settle()
    primary = stage.primary()
    engine = stage.node(stage.others(primary)[0]).engine
    assert engine is not None
    feed = engine.feed

    def feed_one_command(data: bytes) -> None:
        if data.count(b"*2") < 2:  # the first INCR may get an entry of its own
            feed(data)
            return
        del engine.feed
        feed(data[: data.index(b"*2", data.index(b"*2") + 1) + 5])  # and a piece of the second
        engine.break_feed()

    engine.feed = feed_one_command  # type: ignore[method-assign]
    ops = [stage.incr(primary) for _ in range(5)]
    for op in ops:
        stage.acked(op)
    stage.settle()
    assert "feed" not in vars(engine), "no entry had several commands"


@played_on(lambda: Stage("counter"))
def _replaced_entry(stage: Stage) -> None:
    """Replace entries that a primary has already executed, then fail over again. Its engine must drop
    them."""
    stage.acked(stage.incr())
    stage.settle()
    old = stage.primary()
    stage.isolate(old)
    stage.incr(old)
    newer = stage.primary(but=old)
    for _ in range(3):
        stage.acked(stage.incr(newer))
    stage.heal()
    stage.settle()
    stage.kill(newer)
    stage.acked(stage.incr(stage.primary(but=newer)))
    stage.start(newer)


def scenario_24_apply_once() -> list[str]:
    found = [
        line for power in (False, True) for point in KILL_POINTS for line in _killed_at(point, power=power)
    ]
    return found + _feed_breaks_inside_an_entry() + _replaced_entry()


@played_on(lambda: Stage("transaction"))
def _transaction_cut(stage: Stage, keep: Callable[[bytes], int]) -> None:
    """Kill the primary when only part of a transaction's effects has come out of the tap."""
    stage.acked(stage.transaction())
    stage.settle()
    primary = stage.primary()
    chopper = Chopper(stage, primary)
    chopper.keep = keep
    op = stage.transaction(primary)
    stage.go(20 * MS)
    stage.expect(chopper.arrived == 1, "test setup failed")
    stage.expect(not stage.is_over(op), "acknowledged before all of it was there")
    stage.kill(primary)
    stage.acked(stage.transaction(stage.primary(but=primary)))
    stage.start(primary)


def scenario_30_transaction_cut() -> list[str]:
    """Cut a transaction after its first byte, after MULTI, between its RPUSHes, and before its last byte."""
    cuts: list[Callable[[bytes], int]] = [
        lambda data: 1,
        lambda data: data.index(b"MULTI\r\n") + 7,
        lambda data: data.rindex(b"*3\r\n"),
        lambda data: len(data) - 1,
    ]
    return [line for keep in cuts for line in _transaction_cut(keep)]


# -- equal replicas ----------------------------------------------------------------------------------------


@played_on(lambda: Stage("effects"))
def _effects(stage: Stage) -> None:
    """Run commands with rewritten effects while primaries change. The digests must agree."""
    driver = Driver(stage.client(), stage.workload("effects"), 400.0, 8, probe=True)
    driver.start()
    for turn in range(4):
        stage.go(400 * MS)
        primary = stage.primary()
        if turn % 2:
            stage.kill(primary)
            stage.go(500 * MS)
            stage.start(primary)
        else:
            stage.isolate(primary)
            stage.go(500 * MS)
            stage.heal()
    driver.stop()
    stage.go(SECOND)


@played_on(lambda: Stage("effects"))
def _expiry_without_clients(stage: Stage) -> None:
    """Check that an expiry goes through the log even when no client sends anything."""
    wire = stage.wire(stage.primary())
    wire.send("SET", stage.key("effects"), "soon gone", "PX", "40")
    stage.until(lambda: wire.raw == b"+OK\r\n", "the reply")
    offset = stage.replica(stage.primary()).commit_offset
    stage.go(400 * MS)
    stage.expect(stage.replica(stage.primary()).commit_offset > offset, "the expiry is in no entry")


def _diverged_halts() -> list[str]:
    """Give a replica a committed entry that does not continue its stream. Its process must stop."""
    stage = Stage("register")
    stage.allow(lambda violation: "StreamDiverged" in violation.text)

    def script() -> None:
        stage.acked(stage.set())
        stage.settle()
        victim = stage.others(stage.primary())[0]
        replica = stage.replica(victim)
        entry = Entry(
            Index(replica.stream.index + 1),
            stage.raft(victim).term,
            EntryKind.EFFECTS,
            encode_effects(replica.stream.offset, replica.stream.crc ^ 1, b"*1\r\n$4\r\nPING\r\n"),
        )
        process = victim.process
        assert process is not None
        process.guarded(lambda: replica.on_committed([entry]))
        stage.expect(victim.process is None, "it goes on with a stream that is not its own")

    return stage.play(script)


@played_on(lambda: Stage("register"))
def _older_engines(stage: Stage) -> None:
    """Let a newer engine write commands that older ones do not know.

    The older ones must then serve nothing, whichever node leads, until they are upgraded.
    """
    stage.acked(stage.set())
    stage.settle()
    first = stage.primary()
    newest = stage.others(first)[0]
    older = stage.others(newest)
    stage.sim.faults.change_engine([newest])
    stage.settle()
    stage.node(first).inner.transfer(newest.id)
    stage.until(lambda: stage.primary() is newest, "the newest engine serves")
    stage.acked(stage.set(newest))
    stage.go(SECOND)
    stage.kill(newest)
    stage.go(SECOND)
    for machine in older:
        answer = stage.done(stage.get(machine))
        stage.expect(answer.result is not Result.OK, f"{machine.id} is too old, and answers {answer.reply}")
    stage.sim.faults.change_engine(older)
    stage.acked(stage.get())
    stage.start(newest)


def scenario_28_engine_divergence() -> list[str]:
    return _effects() + _expiry_without_clients() + _diverged_halts() + _older_engines()


# -- engine failures --


def _engine_killed(role: str) -> list[str]:
    """Kill only a node's engine. The node must return no wrong data until the engine is rebuilt."""
    stage = Stage("register", engine_boot_us=100 * MS)

    def script() -> None:
        value = str(stage.acked(stage.set()).argument)
        stage.settle()
        primary = stage.primary()
        victim = primary if role == "primary" else stage.others(primary)[0]
        wire = stage.wire(victim)
        wire.send("READONLY")
        stage.go(5 * MS)
        wire.take()
        writes = [stage.set(victim), stage.set(victim)] if role == "primary" else []
        stage.sim.faults.kill_engine(victim)
        answers = b""
        for _ in range(300):
            wire.send("GET", stage.key("register"))
            stage.go(2 * MS)
            answers += wire.take()
        shown = {value, *(str(op.argument) for op in writes)}
        stage.expect(b"$-1" not in answers, f"an empty engine answered on {victim.id}")
        answer = {line.decode() for line in answers.split(b"\r\n") if line.startswith(b"v")}
        stage.expect(answer <= shown, f"{victim.id} answered {sorted(answer - shown)}")
        for op in writes:
            stage.done(op)
        stage.settle()
        stage.expect(victim.incarnations == 1, "the node died with its engine")

    return [f"engine of a {role} killed: {line}" for line in stage.play(script)]


@played_on(lambda: Stage("register", op_timeout_us=20 * SECOND))
def _engine_hangs(stage: Stage, duration_us: int) -> None:
    """Hang the primary's engine. No read or write may complete until it wakes or the primary moves."""
    stage.acked(stage.set())
    stage.settle()
    primary = stage.primary()
    stage.sim.faults.hang_engine(primary, duration_us)
    write, read = stage.set(primary), stage.get(primary)
    stage.go(min(duration_us, 5 * SECOND) - 50 * MS)
    stage.expect(not stage.is_over(write), "a stopped engine's write is acknowledged")
    stage.expect(not stage.is_over(read), f"a stopped engine's read shows {read.reply}")
    stage.done(write)
    stage.done(read)
    stage.acked(stage.get())


def _slow_feed(stage: Stage, machine: Machine) -> None:
    """Delay the feed of the machine's engine by 60 ms from now on, but not other requests to it."""
    engine, process = stage.node(machine).engine, machine.process
    assert engine is not None and process is not None
    feed = engine.feed
    engine.feed = lambda data: process.after(60 * MS, lambda: feed(data))  # type: ignore[method-assign]


@played_on(lambda: Stage("register"))
def _rebuilds_slowly(stage: Stage) -> None:
    """Check that a replica with a slowly rebuilding engine returns no data before it has caught up."""
    value = str(stage.acked(stage.set()).argument)
    stage.settle()
    victim = stage.others(stage.primary())[0]
    _slow_feed(stage, victim)
    wire = stage.wire(victim)
    wire.send("READONLY")
    stage.sim.faults.kill_engine(victim)
    stage.go(20 * MS)
    wire.take()
    for _ in range(400):
        wire.send("GET", stage.key("register"))
        stage.go(2 * MS)
    answers = {line for line in wire.take().decode().split("\r\n") if line.startswith(("v", "$-1"))}
    stage.expect(answers == {value}, f"a replica that is being rebuilt showed {sorted(answers)}")


@played_on(lambda: Stage("list"))
def _applies_slowly(stage: Stage) -> None:
    """Check that a new primary waits until its engine has applied everything that it was fed."""
    stage.acked(stage.rpush())
    stage.settle()
    old = stage.primary()
    for machine in stage.others(old):
        _slow_feed(stage, machine)
    stage.acked(stage.rpush(old))
    target = stage.node(old).inner.transfer(None)
    stage.until(lambda: any(m.id == target for m in stage.sim.primaries_of(old.shard)), "the successor")
    stage.expect(stage.replica(stage.primary()).serving is Serving.PRIMARY, "no primary")
    stage.acked(stage.rpush(stage.primary()))


@played_on(lambda: Stage("list", op_timeout_us=5 * SECOND))
def _dies_before_its_commit(stage: Stage) -> None:
    """Restart the primary's engine before the dead engine's last write is committed.

    The followers' disks are stalled, so the node stays leader without committing.
    """
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    free = stage.sim.faults.disk_stall(stage.others(primary), 3 * SECOND)
    stage.rpush(primary)
    stage.go(20 * MS)
    stage.sim.faults.kill_engine(primary)
    stage.go(1_500 * MS)
    later = stage.rpush(primary)
    stage.go(500 * MS)
    free()
    stage.done(later)


def scenario_29_orphan_engine() -> list[str]:
    found = _engine_killed("primary") + _engine_killed("replica")
    found += _engine_hangs(2 * SECOND) + _engine_hangs(11 * SECOND)
    return found + _rebuilds_slowly() + _applies_slowly() + _dies_before_its_commit()


REGRESSIONS = (
    Regression(
        23,
        "ambiguous-write",
        "A write with an unknown outcome is INDOUBT, never a definite error.",
        scenario_23_ambiguous_write,
    ),
    Regression(24, "apply-once", "An INCR is applied once, whichever process dies.", scenario_24_apply_once),
    Regression(
        28,
        "engine-divergence",
        "Digests of all replicas are equal at equal offset, and one that diverged halts.",
        scenario_28_engine_divergence,
        # Eviction is not covered, because it is disabled in the engines.
        on_processes="tests/runtime/valkey/test_engine.py::test_script_with_random_results_replicates_exactly",
    ),
    Regression(
        29,
        "orphan-engine",
        "A node whose engine died, hangs or lags acknowledges nothing and shows nothing.",
        scenario_29_orphan_engine,
        on_processes="tests/runtime/valkey/test_engine.py::test_an_engine_dies_with_its_killed_node",
    ),
    Regression(
        30,
        "transaction-cut",
        "A transaction is on every replica as a whole or not at all.",
        scenario_30_transaction_cut,
    ),
)
