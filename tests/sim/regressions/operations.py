"""One-way links and leader transfers: service within a deadline, no lost writes, and few elections."""

from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.stage import MS, SECOND, SHARD, ScriptClient, Stage, played_on
from tests.sim.regressions.table import Regression

ELECTION_US = 300 * MS  # the maximum election timeout
AZS = ("az-a", "az-b", "az-c", "az-d", "az-e")
SERVES_US = 3 * ELECTION_US + 300 * MS  # three timeouts, plus time for a client to find the primary

# -- partial partitions --


def _links(name: str, terms_max: int) -> list[str]:
    """Cut some link directions for five seconds, leaving a connected majority that must serve."""
    stage = Stage("list")

    def script() -> None:
        stage.acked(stage.rpush())
        stage.settle()
        primary = stage.primary()
        other, third = stage.others(primary)
        term = stage.highest_term()
        for sender, receiver in LINKS[name](primary, other, third):
            stage.cut(sender, receiver)
        stage.go(2 * SECOND)  # without writes, all logs are equally long
        _expect_few_terms(stage, term, terms_max)
        began, acked = stage.sim.world.now, 0
        until = began + 3 * SECOND
        while stage.sim.world.now < until:
            op = stage.done(stage.rpush(stage.primary(within_us=SERVES_US)))
            if op.result is Result.OK:
                if stage.sim.world.now - began > ELECTION_US:
                    acked += 1
                stage.go(50 * MS)
        stage.expect(acked > 30, f"only {acked} writes in three seconds")
        _expect_few_terms(stage, term, terms_max)
        stage.heal()
        stage.acked(stage.rpush(stage.primary()))

    return [f"{name}: {line}" for line in stage.play(script)]


def _expect_few_terms(stage: Stage, term: int, terms_max: int) -> None:
    risen = stage.highest_term() - term
    stage.expect(risen <= terms_max, f"the term rose by {risen}")


LINKS = {
    "half-dead link to the primary": lambda a, b, c: [(b, a)],
    "half-dead link from the primary": lambda a, b, c: [(a, b)],
    "deaf primary": lambda a, b, c: [(b, a), (c, a)],
    "mute primary": lambda a, b, c: [(a, b), (a, c)],
    "deaf replica": lambda a, b, c: [(a, b), (c, b)],
    "bridge": lambda a, b, c: [(a, b), (b, a)],
}


def scenario_25_half_dead_link() -> list[str]:
    return [line for name in LINKS for line in _links(name, terms_max=2)]


# -- leader transfers --


def _transfer(stage: Stage, machine: Machine, to: Machine) -> None:
    stage.node(machine).inner.transfer(to.id)


@played_on(lambda: Stage("list"))
def _target_sleeps(stage: Stage) -> None:
    """Pause the target of a transfer. The leader must abandon the transfer after one election timeout."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    target = stage.others(primary)[0]
    assert target.process is not None
    target.process.pause()
    _transfer(stage, primary, target)
    stage.acked(stage.rpush(primary), 4 * ELECTION_US)
    target.process.resume()
    stage.settle()
    stage.acked(stage.rpush(stage.primary()))


@played_on(lambda: Stage("list"))
def _leader_falls(stage: Stage) -> None:
    """Depose a leader during a transfer. Once re-elected, it must accept writes and transfer again."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    target, third = stage.others(primary)
    stage.cut(primary, target)
    _transfer(stage, primary, target)
    stage.isolate(primary)
    stage.until(lambda: not stage.raft(primary).is_leader, "its fall")
    stage.kill(target)
    stage.heal()
    # Either remaining node may win. Transfer leadership until the old primary leads again.
    for _ in range(10):
        leader = stage.primary()
        if leader is primary:
            break
        _transfer(stage, leader, primary)
        stage.go(ELECTION_US)
    stage.expect(stage.primary() is primary, "test setup failed: the old primary was not re-elected")
    stage.acked(stage.rpush(primary), 4 * ELECTION_US)
    _transfer(stage, primary, third)
    stage.acked(stage.rpush(stage.primary(but=primary, within_us=SERVES_US)))
    stage.start(target)


@played_on(lambda: Stage("list"))
def _target_dies(stage: Stage) -> None:
    """Kill the target of a transfer as soon as it starts its campaign. The shard must elect a leader."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    target = stage.others(primary)[0]
    target.kill_at = "persist"
    _transfer(stage, primary, target)
    stage.until(lambda: target.process is None, "its death")
    stage.acked(stage.rpush(stage.primary(within_us=SERVES_US)))


def scenario_26_transfer_interrupted() -> list[str]:
    return _target_sleeps() + _leader_falls() + _target_dies()


@played_on(lambda: Stage("register", "counter", "list", op_timeout_us=5 * SECOND))
def _under_load(stage: Stage) -> None:
    """Run three planned failovers under load. No operation may end in doubt or be rolled back."""
    ops = []
    for _ in range(3):
        stage.settle()
        primary = stage.primary()
        target = stage.others(primary)[0]
        for turn in range(30):
            if turn == 10:
                _transfer(stage, primary, target)
            ops += [stage.set(), stage.incr(), stage.rpush(), stage.get()]
            stage.go(MS)
        stage.until(lambda: target in stage.sim.primaries_of(SHARD), "the successor", SERVES_US)  # noqa: B023
        stage.acked(stage.get(target))
    for op in ops:
        stage.done(op)
    doubts = [op.number for op in ops if op.result is Result.DOUBT]
    stage.expect(not doubts, f"{len(doubts)} operations are in doubt after planned failovers")
    stage.expect(
        sum(op.result is Result.OK for op in ops) > 300, "too few acknowledged: the scenario is too weak"
    )


@played_on(lambda: Stage("register", op_timeout_us=3 * SECOND))
def _late_timeout_now(stage: Stage) -> None:
    """Deliver TimeoutNow after the leader has abandoned the transfer.

    The target is elected at once, bypassing leader stickiness. The old leader does not notice, and must not
    serve reads from its lease.
    """
    stage.acked(stage.set())
    stage.settle()
    old = stage.primary()
    target, third = stage.others(old)
    stage.sim.network.clog(old.id, target.id)
    _transfer(stage, old, target)
    stage.until(lambda: stage.raft(old).transferring_to is not None, "the transfer")
    stage.until(lambda: stage.raft(old).transferring_to is None, "its end")
    stage.acked(stage.get(old))
    stage.go(100 * MS)
    stage.cut(target, old)
    stage.cut(third, old)
    stage.sim.network.unclog(old.id, target.id)
    client = stage.client()
    reads = []
    written = None
    for _ in range(120):
        reads.append(stage.get(old, client))
        stage.go(MS)
        if written is None and target in stage.sim.primaries_of(SHARD):
            written = stage.set(target)
    stage.expect(written is not None, "test setup failed: TimeoutNow did not arrive")
    stage.heal()


@played_on(lambda: Stage("counter", op_timeout_us=3 * SECOND))
def _write_in_the_engine(stage: Stage) -> None:
    """Start a planned failover while the log is committed and the engine has not yet executed a write. The
    transfer must wait for that write."""
    stage.acked(stage.incr())
    stage.settle()
    old = stage.primary()
    stage.sim.faults.hang_engine(old, 50 * MS)
    write = stage.incr(old)
    stage.go(10 * MS)
    stage.expect(stage.node(old).inner.clients.lanes_busy(), "test setup failed: the engine has no command")
    _transfer(stage, old, stage.others(old)[0])
    stage.acked(write)
    stage.primary(but=old, within_us=SERVES_US)


def scenario_33_planned_failover() -> list[str]:
    return _under_load() + _write_in_the_engine() + _late_timeout_now()


def _goes_on(stage: Stage, client: ScriptClient, primary: Machine) -> None:
    """Check that the client completes a write in time, and that all running nodes redirect to `primary`."""
    by = stage.sim.world.now + 2 * SECOND
    while stage.done(stage.rpush(client=client)).result is not Result.OK:
        if stage.sim.world.now > by:
            stage.expect(False, "a client that knew the old primary finds no way")
            return
    stage.go(100 * MS)
    address = f"{primary.spec.host}:{primary.spec.port}"
    for machine in stage.sim.machines_in_order:
        if machine.node is None or machine is primary or machine.spec.journal_only:
            continue
        wire = stage.wire(machine)
        wire.send("GET", stage.key("list"))
        stage.go(20 * MS)
        answer = wire.take().decode().strip()
        stage.expect(answer.endswith(address), f"{machine.id} says {answer!r}, the primary is at {address}")


@played_on(lambda: Stage("list", shards=2, azs=AZS, replicas=4, op_timeout_us=500 * MS))
def scenario_34_two_failovers(stage: Stage) -> None:
    """Kill the second primary while the first is still down.

    A client that knew only the first must continue, and every node of every shard must name the newest
    primary.
    """
    client = stage.client()
    first = stage.primary()
    stage.acked(stage.rpush(first, client))
    stage.settle()
    stage.kill(first)
    second = stage.primary(but=first, within_us=SERVES_US)
    _goes_on(stage, client, second)
    stage.kill(second)
    third = stage.primary(but=second, within_us=SERVES_US)
    _goes_on(stage, client, third)
    stage.start(first, second)
    stage.settle()
    _goes_on(stage, client, stage.primary())


REGRESSIONS = (
    Regression(
        25,
        "half-dead-link",
        "A connected majority serves within a bound, with few elections.",
        scenario_25_half_dead_link,
    ),
    Regression(
        26,
        "transfer-interrupted",
        "A leader accepts writes after a failed transfer, also when it is re-elected.",
        scenario_26_transfer_interrupted,
    ),
    Regression(
        33,
        "planned-failover",
        "Moving a primary on purpose rolls no key back and leaves no client in doubt.",
        scenario_33_planned_failover,
    ),
    Regression(
        34,
        "two-failovers",
        "After two failovers in a row a client goes on, and all nodes name the newest primary.",
        scenario_34_two_failovers,
        on_processes="tests/clients/test_failovers.py::test_redis_py_survives_failovers_and_new_addresses",
    ),
)
