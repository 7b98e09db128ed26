"""Snapshot races, interrupted transfers, corruption, full disks and lost disks, on whole nodes."""

from collections.abc import Callable
from typing import Any

from azimuth.cluster.raft import RaftConfig
from azimuth.cluster.shard.messages import SnapshotChunk, SnapshotOffer
from azimuth.cluster.shard.snapshot.manager import ShardSnapshots
from azimuth.cluster.shard.snapshot.manifest import DATA_SUFFIX, Snapshot
from azimuth.cluster.sim.machine.process import Machine, SimProcess
from azimuth.cluster.sim.machine.process_files import BESIDE
from tests.raft.wiped_members import check_deposed_leader_gets_no_majority
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression, attempt

SNAPSHOT_BYTES = 400  # a snapshot every few writes
INSTALL_STEPS = 7  # more than the disk operations of an installation


def make_stage(**settings: Any) -> Stage:
    return Stage("list", restart_us=50 * MS, snapshot_bytes=SNAPSHOT_BYTES, **settings)


def snapshots_of(stage: Stage, machine: Machine) -> ShardSnapshots:
    snapshots = stage.node(machine).inner.snapshots
    assert snapshots is not None
    return snapshots


def data_file(machine: Machine, snapshot: Snapshot) -> Any:
    return machine.disk.names[BESIDE + snapshot.name + DATA_SUFFIX]


def rot(stage: Stage, machine: Machine, *snapshots: Snapshot) -> None:
    for snapshot in snapshots:
        data_file(machine, snapshot).rot(snapshot.size // 2, 0)
        machine.disk.damages += 1


def write_until(stage: Stage, holds: Callable[[], bool], text: str, at: Machine | None = None) -> None:
    for _ in range(300):
        if holds():
            return
        stage.acked(stage.rpush(at))
    raise AssertionError(f"test setup failed: {text}")


def leave_behind(stage: Stage, machine: Machine, last_index: int) -> None:
    """Write until all other nodes have compacted the entry after `last_index`, the last that `machine`
    has."""
    others = stage.others(machine)

    def is_left() -> bool:
        return all(stage.raft(one).first_index > last_index + 1 for one in others if one.node is not None)

    write_until(stage, is_left, f"{machine.id} is not left behind")


# -- 8: corrupt or lost data is fetched again --


def scenario_08_with_snapshots() -> list[str]:
    found = rotten_log() + asked_too_early() + replaced_leader()
    found += rotten_snapshots(both=False) + rotten_snapshots(both=True)
    return found + leader_without_snapshot(forks=False) + leader_without_snapshot(forks=True)


@played_on(lambda: make_stage())
def rotten_log(stage: Stage) -> None:
    """Flip a bit in a committed record of a node that is then needed for a majority.

    The node may vote again only after it has reached both other members and caught up. Then one of them may
    fail.
    """
    for _ in range(40):
        stage.acked(stage.rpush())
    stage.settle()
    rotten, other, gone = stage.others()
    stage.kill(rotten, gone)
    logs = [rotten.disk.names[name] for name in rotten.log_paths()]
    file = [log for log in logs if b"\r\nv" in log.durable][-1]
    file.rot(file.durable.index(b"\r\nv") + 3, 0)
    rotten.disk.damages += 1
    stage.start(rotten)
    stage.go(2 * SECOND)
    stage.expect(rotten.node is not None, f"{rotten.id} does not start")
    stage.expect(rotten.recovering, f"{rotten.id} has not noticed what its disk lost")
    stage.expect(not stage.sim.primaries_of(rotten.shard), "a primary by the vote of a wiped member")
    stage.start(gone)
    stage.acked(stage.rpush(stage.primary()))
    stage.until(lambda: not rotten.recovering, "the end of its recovery")
    stage.kill(other)
    stage.acked(stage.rpush(stage.primary(but=other)))
    stage.start(other)


@played_on(lambda: make_stage(chunk_bytes=50))
def asked_too_early(stage: Stage) -> None:
    """Lose one of the two disks that hold committed entries, and kill the other's node during the recovery.

    The third node lacks the entries, and must not be elected with the recovering member's vote.
    """
    stage.acked(stage.rpush())
    stage.settle()
    leader = stage.primary()
    forgets, lacks = stage.others(leader)
    stage.isolate(lacks)
    write_until(stage, lambda: stage.raft(leader).first_index > 1, "no log is cut", leader)
    stage.kill(forgets, power=True)
    forgets.wipe()
    stage.heal()
    stage.cut(leader, lacks)
    stage.cut(lacks, leader)
    stage.start(forgets)
    stage.until(lambda: forgets.node is not None and stage.node(forgets).installing, "a transfer")
    stage.kill(leader)
    stage.go(2 * SECOND)
    stage.expect(not stage.sim.primaries_of(leader.shard), "a primary without what was committed")
    stage.heal()
    stage.start(leader)
    stage.acked(stage.rpush(stage.primary()))


def replaced_leader() -> list[str]:
    """Check that a deposed leader cannot form a majority with a member that has lost its disk."""
    return attempt(check_deposed_leader_gets_no_majority)


def rotten_snapshots(*, both: bool) -> list[str]:
    """Corrupt a running node's newest snapshot, or both, and kill its engine.

    The engine is rebuilt from the older snapshot. If that is corrupt too, the node recovers as after a disk
    loss.
    """
    stage = make_stage()

    def script() -> None:
        stage.acked(stage.rpush())
        victim = stage.others(stage.primary())[0]
        leave_behind(stage, stage.primary(), 0)
        stage.settle()
        stage.until(lambda: snapshots_of(stage, victim).job is None, "the end of its snapshot")
        kept = snapshots_of(stage, victim).kept
        rot(stage, victim, *(kept if both else kept[-1:]))
        stage.sim.faults.kill_engine(victim)
        stage.go(SECOND)
        stage.settle()
        stage.expect((victim.incarnations > 1) == both, f"the node is in incarnation {victim.incarnations}")
        stage.until(lambda: not victim.recovering, "the end of its recovery")

    return [f"{'both' if both else 'newest'} rotten: {line}" for line in stage.play(script)]


def leader_without_snapshot(*, forks: bool) -> list[str]:
    """Corrupt all snapshots of a running leader while a follower needs one. The follower must still catch
    up: from a new fork, or from another leader."""
    stage = make_stage(primaries_return_after_us=0, forks=forks)

    def script() -> None:
        stage.acked(stage.rpush())
        leader = stage.primary()
        behind = stage.others(leader)[0]
        last_index = stage.raft(behind).last_index
        stage.kill(behind)
        leave_behind(stage, behind, last_index + 1)
        snapshots = snapshots_of(stage, leader)
        stage.go(2 * SECOND)
        rotten = list(snapshots.kept)
        rot(stage, leader, *rotten)
        stage.start(behind)
        stage.until(lambda: rotten[-1] not in snapshots.kept, "the leader quarantines its newest snapshot")
        stage.settle()

    return stage.play(script)


# -- 19: races ---------------------------------------------------------------------------------------------


@played_on(lambda: make_stage())
def killed_at_each_step(stage: Stage, *, power: bool) -> None:
    """Kill a follower at each successive disk operation of a snapshot installation."""
    for step in range(1, INSTALL_STEPS + 1):
        stage.settle()
        leader = stage.primary()
        victim = stage.others(leader)[0]
        last = stage.raft(victim).last_index
        stage.kill(victim)
        leave_behind(stage, victim, last)
        stage.start(victim)
        assert victim.process is not None
        victim.kill_loses = power
        if step == INSTALL_STEPS:
            victim.kill_at = "mark"  # just before the WAL records the snapshot
        else:
            _die_at(victim.process, step)
        incarnations = victim.incarnations
        stage.until(lambda: victim.incarnations > incarnations, f"a death at step {step}")  # noqa: B023


def _die_at(process: SimProcess, step: int) -> None:
    run = process.files.run
    left = step

    def counted(work: Callable[[Any], Any], on_done: Callable[[Any], None]) -> None:
        nonlocal left
        left -= 1
        if left == 0:
            process.machine.kill_at = "snapshot"
        run(work, on_done)

    process.files.run = counted  # type: ignore[method-assign]


def damaged_on_the_way(*, on_disk: bool) -> list[str]:
    """Corrupt snapshot chunks in transit, or the leader's file on disk. Neither may be installed."""
    stage = make_stage(chunk_bytes=50)

    def script() -> None:
        stage.acked(stage.rpush())
        stage.settle()
        leader = stage.primary()
        victim = stage.others(leader)[0]
        last = stage.raft(victim).last_index
        stage.kill(victim)
        leave_behind(stage, victim, last)
        if on_disk:
            rot(stage, leader, _take(stage, leader))  # fresh, so no snapshot based on it is due
        else:
            _flip_pieces(stage)
        stage.start(victim)
        incarnations = victim.incarnations
        stage.go(SECOND)
        for _ in range(20):  # trigger another snapshot
            stage.acked(stage.rpush())
        stage.settle()
        stage.expect(victim.incarnations == incarnations, f"{victim.id} began from what was damaged")

    return [f"{'rotten' if on_disk else 'damaged'}: {line}" for line in stage.play(script)]


def _flip_pieces(stage: Stage) -> None:
    """Corrupt every third snapshot chunk that is sent."""
    network = stage.sim.network
    send = network.send
    pieces = 0

    def damaging(sender: Any, to: Any, message: object) -> None:
        nonlocal pieces
        if isinstance(message, SnapshotChunk) and message.data:
            pieces += 1
            if pieces % 3 == 1:
                data = bytes([message.data[0] ^ 1]) + message.data[1:]
                message = SnapshotChunk(message.index, message.sha256, message.position, data, message.crc)
        send(sender, to, message)

    network.send = damaging  # type: ignore[method-assign]


@played_on(lambda: make_stage())
def conflicting_entry(stage: Stage) -> None:
    """Send a deposed leader a snapshot that ends at an index where it has a conflicting entry."""
    stage.acked(stage.rpush())
    stage.settle()
    old = stage.primary()
    last = stage.raft(old).last_index
    stage.isolate(old)
    wire = stage.wire(old)
    for _ in range(6):  # each is large enough to get its own entry
        wire.send("SET", stage.key("large"), "x" * 40_000)
        stage.go(2 * MS)
    own = stage.raft(old).last_index
    newer = stage.primary(but=old)
    for _ in range(2):
        stage.acked(stage.rpush(newer))
        newest = _take(stage, newer)
    stage.expect(last + 1 < stage.raft(newer).first_index, "test setup failed: the log was not compacted")
    stage.expect(newest.index <= own, f"test setup failed: {newest.index} is behind {own}")
    stage.heal()
    stage.settle()
    stage.expect(stage.sim.trace.marks["began_anew"] > 0, "test setup failed: no snapshot was installed")


def _take(stage: Stage, machine: Machine) -> Snapshot:
    """Take a snapshot on `machine` now and return it."""
    snapshots, made = snapshots_of(stage, machine), list[Snapshot | None]()

    def on_done(snapshot: Snapshot | None, reason: str) -> None:
        made.append(snapshot)
        if snapshot is not None:
            snapshots.release(snapshot)  # immediately, before the WAL has recorded it

    snapshots.take(on_done)
    stage.until(lambda: bool(made), "a snapshot")
    stage.go(20 * MS)
    (snapshot,) = made
    assert snapshot is not None
    return snapshot


@played_on(lambda: make_stage(chunk_bytes=10, sync_min_us=8 * MS, sync_max_us=10 * MS))
def two_at_once(stage: Stage) -> None:
    """Change the leader while a slow follower fetches a snapshot, so that the new leader offers another."""
    for _ in range(30):
        stage.acked(stage.rpush())
    for _ in range(12):
        if stage.sim.trace.marks["snapshot_transfer_replaced"] > 1:
            break
        stage.settle()
        victim = stage.others(stage.primary())[0]
        last = stage.raft(victim).last_index
        stage.kill(victim)
        leave_behind(stage, victim, last)
        repair = stage.sim.faults.slow([victim], 20 * MS)
        stage.start(victim)
        stage.until(lambda: victim.node is not None and stage.node(victim).installing, "a transfer")  # noqa: B023
        stage.sim.faults.transfer(stage.primary())
        stage.go(600 * MS)
        repair()
    replaced = stage.sim.trace.marks["snapshot_transfer_replaced"]
    stage.expect(replaced > 1, f"the scenario is too weak: {replaced} transfers gave way to another")


@played_on(lambda: make_stage(chunk_bytes=10))
def newer_and_newer(stage: Stage) -> None:
    """Check that a slow snapshot transfer finishes although the leader keeps taking newer snapshots."""
    for _ in range(150):
        stage.acked(stage.rpush())
    stage.settle()
    leader = stage.primary()
    victim = stage.others(leader)[0]
    last = stage.raft(victim).last_index
    stage.kill(victim)
    leave_behind(stage, victim, last)
    stage.sim.faults.slow([victim], 20 * MS)
    stage.start(victim)
    made, writes = snapshots_of(stage, leader).made, 0
    while not stage.sim.trace.marks["began_anew"] and writes < 100:
        writes += 1
        stage.acked(stage.rpush(leader))
        stage.go(40 * MS)
    stage.expect(writes < 100, "a transfer that never ends")
    stage.expect(snapshots_of(stage, leader).made > made + 1, "the scenario is too weak: no newer snapshots")
    stage.heal()


def overtaken() -> list[str]:
    """Let a follower receive the same entries from the log while it fetches a snapshot, at varying times.

    It must not discard what it has received in favour of the snapshot.
    """
    patient = RaftConfig(
        election_timeout_min_ms=600, election_timeout_max_ms=1_200, heartbeat_ms=100, lease_ms=450
    )
    stage = make_stage(raft=patient, chunk_bytes=4_000, sync_min_us=2 * MS, sync_max_us=3 * MS)

    def script() -> None:
        stage.acked(stage.rpush())
        caught_up = 0
        for after_ms in range(90, 150, 3):  # the leader's next heartbeat brings the log
            stage.settle()
            leader = stage.primary()
            victim = stage.others(leader)[0]
            stage.cut(leader, victim)
            stage.acked(stage.rpush(leader))
            newest = _take(stage, leader)
            stage.expect(newest.index > stage.raft(victim).last_index, "test setup failed")
            stage.acked(stage.rpush(leader))
            stage.heal()
            began_anew = stage.sim.trace.marks["began_anew"]
            stage.go(after_ms * MS)
            offer = SnapshotOffer(stage.raft(leader).term, newest.encode())
            stage.sim._deliver(leader.id, victim.id, offer)
            stage.go(100 * MS)
            received = newest.sha256 in {one.sha256 for one in snapshots_of(stage, victim).kept}
            caught_up += received and stage.sim.trace.marks["began_anew"] == began_anew
            stage.sim._deliver(leader.id, victim.id, offer)  # repeat the offer when it is stale
            stage.go(20 * MS)
        stage.expect(
            caught_up > 0, "the scenario is too weak: the log was never there before the whole snapshot"
        )

    return stage.play(script)


@played_on(make_stage)
def overtaken_in_the_same_turn(stage: Stage) -> None:
    """Complete a snapshot transfer in the turn in which the entries arrive, before they are written.

    A kept snapshot allows compaction, so it must not be kept before the stream has read those entries.
    """
    stage.acked(stage.rpush())
    stage.settle()
    leader = stage.primary()
    victim = stage.others(leader)[0]
    raft, snapshots, received = stage.raft(victim), snapshots_of(stage, victim), list[Snapshot]()
    step, on_received = raft.step, snapshots.on_received

    def step_then_receive(sender: Any, message: Any, now_us: int) -> None:
        if received:  # until then the log stays behind
            step(sender, message, now_us)
        if len(received) == 1 and raft.commit_index >= received[0].index:
            received.append(received[0])
            snapshots.on_received = on_received
            on_received(received[0])
            stream_index = stage.replica(victim).stream.index
            stage.expect(stream_index < received[0].index, "test setup failed: the stream has the entries")
            stage.expect(received[0] not in snapshots.kept, "a snapshot ahead of the stream is kept")

    raft.step, snapshots.on_received = step_then_receive, received.append
    stage.acked(stage.rpush(leader))
    newest = _take(stage, leader)
    stage.sim._deliver(leader.id, victim.id, SnapshotOffer(raft.term, newest.encode()))
    stage.until(lambda: len(received) == 2, "the follower has snapshot and log")
    stage.acked(stage.rpush())
    stage.settle()
    stage.expect(newest in snapshots_of(stage, victim).kept, "the snapshot is not kept")


def scenario_19_snapshot_races() -> list[str]:
    found = killed_at_each_step(power=False) + killed_at_each_step(power=True)
    found += damaged_on_the_way(on_disk=False) + damaged_on_the_way(on_disk=True)
    found += overtaken() + overtaken_in_the_same_turn()
    return found + conflicting_entry() + two_at_once() + newer_and_newer()


# -- 10: a snapshot must not fill the disk -----------------------------------------------------------------


def no_space_for_a_snapshot() -> list[str]:
    """Repeatedly leave enough space for the log's next segment but not also a snapshot. The log must get
    it."""
    segment_bytes = 4 << 10
    stage = make_stage(segment_bytes=segment_bytes)

    def script() -> None:
        for _ in range(40):
            stage.acked(stage.rpush())
        primary = stage.primary()
        failures = 0
        for _ in range(12):
            stage.until(lambda: snapshots_of(stage, primary).job is None, "the end of its snapshot")
            primary.disk.capacity_bytes = primary.disk.bytes_used + segment_bytes + 200
            for _ in range(25):  # less than a segment
                stage.acked(stage.rpush(primary))
                stage.go(4 * MS)
            failures = snapshots_of(stage, primary).failures
            stage.expect(primary.disk.files_refused == 0, "a snapshot was written although it did not fit")
            primary.disk.capacity_bytes = 1 << 40
            stage.go(400 * MS)
        stage.expect(primary.incarnations == 1, "a snapshot took what the log needed, and the node ended")
        stage.expect(failures > 2, f"the scenario is too weak: {failures} snapshots were put off")

    return stage.play(script)


REGRESSIONS = (
    Regression(
        19,
        "snapshot-races",
        "A snapshot is never half applied, and every transfer finishes.",
        scenario_19_snapshot_races,
    ),
)
