"""Reads: a deposed leader, or one that has not committed in its term, must not return data.

Most scripts isolate the leader from its peers but not its clients, and keep reading from it while a new
leader is elected and accepts writes.
"""

from azimuth.cluster.scenario.workloads.history import Op, Result
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.raft import Story
from tests.sim.regressions.stage import MS, SECOND, SHORT, Stage, played_on
from tests.sim.regressions.table import Regression, attempt


def _paused(read_mode: str, *, counts: bool) -> list[str]:
    """Pause the primary with a GET (and an INCR) in its socket buffer, and resume it after a failover."""
    stage = Stage("register", "counter", read_mode=read_mode, raft=SHORT)

    def script() -> None:
        stage.acked(stage.set())
        stage.acked(stage.incr())
        stage.settle()
        old = stage.primary()
        assert old.process is not None
        stage.acked(stage.get(old))
        old.process.pause()
        stage.isolate(old)
        late = [stage.get(old), *([stage.incr(old)] if counts else [])]
        stage.acked(stage.set(stage.primary(but=old)))
        stage.acked(stage.incr(stage.primary(but=old)))
        old.process.resume()
        for op in late:
            stage.done(op)
            stage.expect(op.result is not Result.OK, f"the old primary answered {op.command} with {op.reply}")

    return stage.play(script)


def scenario_20_paused_leader_read() -> list[str]:
    modes = ("lease", "quorum")
    return [line for mode in modes for counts in (False, True) for line in _paused(mode, counts=counts)]


def _ask_old_primary(stage: Stage, old: Machine) -> list[Op]:
    """Read from the old primary every 2 ms until 200 ms after a new primary was sent a write."""
    reads, client = [], stage.client()
    until = stage.sim.world.now + 2 * SECOND
    written = None
    while stage.sim.world.now < until:
        reads.append(stage.get(old, client))
        stage.go(2 * MS)
        newer = [machine for machine in stage.sim.primaries_of(old.shard) if machine is not old]
        if newer and written is None:
            written = stage.set(newer[0])
            until = stage.sim.world.now + 200 * MS
    stage.expect(written is not None, "no other node was elected")
    for op in reads:
        stage.done(op)
    return reads


@played_on(lambda: Stage("register", raft=SHORT, client_delay_us=100))
def _drifting(stage: Stage, percents: tuple[float, float]) -> None:
    """Isolate a primary whose clock drifts by `percents[0]` while the others drift by `percents[1]`."""
    stage.acked(stage.set())
    stage.settle()
    old = stage.primary()
    stage.sim.faults.drift_clock([old], percents[0])
    stage.sim.faults.drift_clock(stage.others(old), percents[1])
    stage.go(500 * MS)
    stage.acked(stage.get(old))
    stage.isolate(old)
    reads = _ask_old_primary(stage, old)
    stage.expect(
        any(op.result is Result.OK for op in reads), "no read within the lease: the scenario is too weak"
    )
    stage.heal()


@played_on(lambda: Stage("register", raft=SHORT))
def _suspended(stage: Stage, ahead_us: int) -> None:
    """Suspend the primary's machine. Its lease must have expired when it wakes, although it saw no ticks."""
    stage.acked(stage.set())
    stage.settle()
    old = stage.primary()
    wake = stage.sim.faults.suspend([old], ahead_us)
    stage.isolate(old)
    get = stage.get(old)
    stage.acked(stage.set(stage.primary(but=old)))
    wake()
    stage.done(get)
    stage.expect(get.result is not Result.OK, f"after its sleep it showed {get.reply}")


@played_on(lambda: Stage("register"))
def _clock_jumps(stage: Stage) -> None:
    """Jump the running primary's clock ahead. That may only end its leases early."""
    primary = stage.primary()
    for ahead_us in (50 * MS, 120 * MS, 90 * SECOND):
        stage.acked(stage.set(primary))
        stage.sim.faults.jump_clock([primary], ahead_us)
        stage.acked(stage.get(primary))


def scenario_21_lease_clock() -> list[str]:
    return (
        _drifting((-9.0, 9.0)) + _drifting((9.0, -9.0)) + _suspended(0) + _suspended(SECOND) + _clock_jumps()
    )


def _core_waits() -> list[str]:
    """Check that the Raft core allows no read while leadership is confirmed but the no-op is uncommitted."""
    story = Story("cluster 1 2 3 timeouts 150 300 300; disk 1 term=1 log=1,1; disk 2 term=1 log=1,1")
    story.execute(
        "disk 3 term=1 log=1,1; start; hold 2; hold 3; time 150; deliver; write 2; deliver; read 1; run 50"
    )
    node = story.group.node("1")
    story.expect(node.is_leader and node.commit_index == 0, "test setup failed")
    story.expect(not node.read_confirmed(node.round + 1), "a read confirmed before the no-op")
    story.expect(not any(node.read_confirmed(number) for number in range(1, 50)), "a read before the no-op")
    story.expect(not node.lease_valid(story.group.now_us), "a lease before the no-op")
    story.execute("release 2; deliver; run 50")
    story.expect(node.lease_valid(story.group.now_us), "no lease after it")
    return story.lines


@played_on(lambda: Stage("register", op_timeout_us=8 * SECOND, unavailable_wait_us=6 * SECOND))
def _node_waits(stage: Stage, how: str) -> None:
    """Check that a GET waits while stalled disks keep the new leader's no-op from committing.

    `how` is the way in which the leader changes: election, restart or transfer.
    """
    stage.acked(stage.set())
    stage.settle()
    old = stage.primary()
    if how == "election":
        # Leave a write in the successor's log that no member knows to be committed.
        for other in stage.others(old):
            stage.cut(other, old)
        stage.set(old)
        stage.go(5 * MS)
        stage.kill(old)
        stage.heal()
    elif how == "restart":
        stage.kill(*stage.others())
        stage.start(*stage.others())
    else:
        assert old.node is not None
        stage.expect(old.node.transfer(), "no transfer")
    leads = [m for m in stage.others() if how == "restart" or m is not old]
    stage.until(lambda: any(m.node is not None and m.node.leads for m in leads), "an election")
    leader = next(m for m in leads if m.node is not None and m.node.leads)
    unstall = stage.sim.faults.disk_stall(stage.others(leader), 30 * SECOND)
    raft = stage.raft(leader)
    assert raft._leadership is not None
    assert raft.commit_index < raft._leadership.noop_index, "test setup failed: too late"
    get = stage.get(leader)
    stage.go(250 * MS)
    stage.expect(not stage.is_over(get), f"answered {get.reply} before the no-op was committed")
    unstall()
    stage.done(get)
    stage.start(old)


@played_on(lambda: Stage("register", "counter"))
def _of_changed_keys(stage: Stage) -> None:
    """Check that an uncommitted write delays reads of its key, but not reads of other keys."""
    stage.acked(stage.set())
    stage.acked(stage.incr())
    stage.settle()
    primary = stage.primary()
    unstall = stage.sim.faults.disk_stall(stage.others(primary), 30 * SECOND)
    stage.set(primary)
    stage.go(5 * MS)
    same, other = stage.wire(primary), stage.wire(primary)
    same.send("GET", stage.key("register"))
    other.send("GET", stage.key("counter"))
    stage.go(50 * MS)
    stage.expect(same.raw == b"", f"a read of a key that is being changed was answered {same.raw!r}")
    stage.expect(other.raw == b"$1\r\n1\r\n", f"a read of another key was answered {other.raw!r}")
    unstall()
    stage.until(lambda: same.raw != b"", "the reply")


def scenario_22_read_before_noop() -> list[str]:
    found = attempt(_core_waits) + _of_changed_keys()
    for how in ("election", "restart", "transfer"):
        found += [f"{how}: {line}" for line in _node_waits(how)]
    return found


REGRESSIONS = (
    Regression(
        20,
        "paused-leader-read",
        "A primary that was paused answers with the newest value or an error.",
        scenario_20_paused_leader_read,
    ),
    Regression(
        21, "lease-clock", "A lease is refused or linearizable on slow, jumped and suspended clocks.",
        scenario_21_lease_clock,
    ),
    Regression(
        22, "read-before-noop", "After election, restart and transfer reads wait for the no-op.",
        scenario_22_read_before_noop,
    ),
)  # fmt: skip
