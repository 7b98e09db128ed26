"""Snapshots from a fork of the serving engine, and what a node does when it cannot fork, on whole nodes.

The simulator compares every accepted file with the committed log (invariant 19).
"""

import errno
from typing import Any

from azimuth.cluster.shard.replica_host import Serving
from azimuth.cluster.shard.snapshot.job import Phase
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.snapshots import make_stage, snapshots_of, write_until
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression

RARELY = 1 << 30  # bytes between snapshots: only age and requests cause one


def make_quiet_stage(**settings: Any) -> Stage:
    return Stage("list", snapshot_bytes=RARELY, primaries_return_after_us=0, **settings)


def request(stage: Stage, machine: Machine) -> list[Snapshot | str]:
    """Request a snapshot. The returned list later gets the snapshot, or the reason for the failure."""
    results: list[Snapshot | str] = []
    snapshots_of(stage, machine).take(
        lambda snapshot, reason: results.append(snapshot or reason), needs_digest=False
    )
    return results


def set_fault(stage: Stage, machine: Machine, fault: str) -> None:
    forks = stage.node(machine).forks
    assert forks is not None
    forks.fault = fault


def start(stage: Stage) -> tuple[Machine, Machine]:
    """Write once, and return the primary and a replica."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    return primary, next(one for one in stage.others(primary) if not one.spec.journal_only)


def write_during(stage: Stage, results: list[Snapshot | str], every_us: int) -> None:
    """Start a write at fixed intervals, without waiting for replies, until `results` is filled."""
    primary, writes = stage.primary(), []
    while not results and len(writes) < 200:
        writes.append(stage.rpush(primary))
        stage.go(every_us)
    for write in writes:
        stage.acked(write)


# -- 44: a fork counts only if it equals the committed log --


def forks_amid_writes(*, native: bool) -> list[str]:
    """Fork the primary and a replica while writes are in flight. Each fork must fall on an entry's end."""
    stage = make_quiet_stage(native=native, fork_us=3 * MS, dump_us=3 * MS, has_replay_memory=False)

    def script() -> None:
        for machine in start(stage) * 3:
            stage.acked(stage.rpush())
            stage.settle()
            stage.go(20 * MS)  # the C extension takes over the log
            results = request(stage, machine)
            write_during(stage, results, 300)
            stage.expect([type(one) for one in results] == [Snapshot], f"{machine.id}: {results}")

    return stage.play(script)


@played_on(lambda: make_quiet_stage(native=True, fork_us=200 * MS, has_replay_memory=False))
def slow_fork_of_native_primary(stage: Stage) -> None:
    """Fork a primary so slowly that the C extension would take the log again, and propose later writes."""
    primary, _ = start(stage)
    stage.go(200 * MS)
    results = request(stage, primary)
    write_during(stage, results, 5 * MS)
    stage.expect([type(one) for one in results] == [Snapshot], f"a slow fork gave {results}")


@played_on(make_quiet_stage)
def late_fork(stage: Stage) -> None:
    """Delay a replica's fork until its feed has resumed. The file is then not that of the chosen entry."""
    _, replica = start(stage)
    set_fault(stage, replica, "late")
    results = request(stage, replica)
    write_during(stage, results, 100 * MS)
    stage.expect("not at the end of an entry" in str(results), f"a late fork gave {results}")


@played_on(make_quiet_stage)
def uncommitted_fork(stage: Stage) -> None:
    """Fork an isolated primary after a write that never commits, and commit another of the same length."""
    old, _ = start(stage)
    stage.isolate(old)
    stage.rpush(old)
    stage.go(5 * MS)
    results = request(stage, old)
    stage.go(20 * MS)
    stage.expect(not results, f"a snapshot of an uncommitted write: {results}")
    for _ in range(2):
        stage.acked(stage.rpush(stage.primary(but=old)))
    stage.heal()
    stage.settle()
    stage.until(lambda: bool(results), "the end of the request")
    stage.expect([type(one) for one in results] == [Snapshot], f"the request ended with {results}")


@played_on(make_quiet_stage)
def damaged_dumps(stage: Stage) -> None:
    """Let the child write a truncated file, and one with a flipped bit, and report success."""
    for machine, fault in zip(start(stage), ("truncated", "flipped"), strict=True):
        set_fault(stage, machine, fault)
        results = request(stage, machine)
        stage.go(50 * MS)
        stage.expect("its file is damaged" in str(results), f"a {fault} file gave {results}")
        stage.expect(not snapshots_of(stage, machine).kept, f"a {fault} file is kept")


@played_on(lambda: make_quiet_stage(dump_us=1_000 * SECOND))
def promotion_during_dump(stage: Stage) -> None:
    """Fail over to a replica whose dump takes minutes."""
    primary, replica = start(stage)
    request(stage, replica)
    job = snapshots_of(stage, replica).job
    assert job is not None
    stage.until(lambda: job.phase is Phase.DUMP, "the fork")
    stage.node(primary).inner.transfer(replica.id)
    stage.until(lambda: stage.replica(replica).serving is Serving.PRIMARY, "the promotion", 100 * MS)
    stage.expect(job.over, "the dump goes on after the promotion")
    stage.expect(not snapshots_of(stage, replica).failures, "a promotion counts as a failed snapshot")


def scenario_44_forks() -> list[str]:
    found = forks_amid_writes(native=False) + forks_amid_writes(native=True)
    found += slow_fork_of_native_primary() + late_fork()
    return found + uncommitted_fork() + damaged_dumps() + promotion_during_dump()


# -- 45: the log is compacted although a node cannot fork --


def write_until_compacted(stage: Stage, machine: Machine) -> None:
    def is_compacted() -> bool:
        stage.go(30 * MS)
        return stage.raft(machine).first_index > 1

    write_until(stage, is_compacted, f"the log of {machine.id} is never compacted")


def has_replayed(stage: Stage, machine: Machine) -> bool:
    return any(snapshot.has_digest for snapshot in snapshots_of(stage, machine).kept)


def journal_only() -> list[str]:
    """Compact the logs while the only replica is down. The journal-only node copies a snapshot."""
    stage = make_stage(replicas=1, has_replay_memory=False, primaries_return_after_us=0)

    def script() -> None:
        primary, replica = start(stage)
        (journal,) = stage.others(primary, replica)
        stage.kill(replica)
        write_until_compacted(stage, primary)
        write_until_compacted(stage, journal)
        stage.expect(not has_replayed(stage, journal), "the journal-only node replayed its log")

    return stage.play(script)


def failing_forks(*, has_replay_memory: bool) -> list[str]:
    """Abandon every fork of the primary. It must replay its log if memory allows, and otherwise copy the file
    of the replica that is not known to differ."""
    stage = make_stage(has_replay_memory=has_replay_memory, primaries_return_after_us=0)

    def script() -> None:
        primary, diverged = start(stage)
        (sound,) = stage.others(primary, diverged)
        set_fault(stage, primary, "abandoned")
        copies = stage.node(primary).inner.snapshot_copies
        copies.diverged = frozenset({diverged.id, sound.id})
        if not has_replay_memory:
            write_until_compacted(stage, diverged)
            stage.go(SECOND)
            stage.expect(not snapshots_of(stage, primary).kept, "a diverged replica's file was copied")
        copies.diverged = frozenset({diverged.id})
        write_until_compacted(stage, primary)
        kept = snapshots_of(stage, primary).kept
        stage.expect({one.has_digest for one in kept} == {has_replay_memory}, "the primary chose wrongly")

    return stage.play(script)


@played_on(make_stage)
def unloadable_file(stage: Stage) -> None:
    """Rebuild an engine that cannot load the newest file, although its checksum is right."""
    _, replica = start(stage)
    write_until_compacted(stage, replica)
    stage.go(2 * SECOND)
    assert replica.process is not None
    files, newest = replica.process.files, snapshots_of(stage, replica).kept[-1]
    read = files.read

    def refuse_newest(name: str) -> bytes:
        if name == newest.name + DATA_SUFFIX:
            raise OSError(errno.EINVAL, "a module rejects its own data")
        return read(name)

    files.read = refuse_newest  # type: ignore[method-assign]
    stage.sim.faults.kill_engine(replica)
    stage.go(100 * MS)
    stage.settle()


def scenario_45_fallbacks() -> list[str]:
    found = journal_only() + unloadable_file()
    return found + failing_forks(has_replay_memory=True) + failing_forks(has_replay_memory=False)


REGRESSIONS = (
    Regression(
        44,
        "forked-snapshots",
        "A forked snapshot counts only if it is undamaged and equals the committed log at its index.",
        scenario_44_forks,
    ),
    Regression(
        45,
        "snapshot-fallbacks",
        "A node that cannot fork, or cannot load its newest file, still compacts its log and serves.",
        scenario_45_fallbacks,
    ),
)
