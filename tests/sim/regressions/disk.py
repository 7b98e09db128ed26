"""Disks that lose, tear or corrupt data, fail or hang.

Byte-level cases run on the WAL alone. Cases about a node's behaviour run on a whole cluster.
"""

import itertools
import random

from azimuth.cluster.errors import WalCorrupt
from azimuth.cluster.raft import Entry
from azimuth.cluster.scenario.workloads.history import Result
from azimuth.cluster.sim.machine.process import Machine
from azimuth.cluster.wal.format import segment_name
from azimuth.cluster.wal.writer import WalWriter
from tests.sim.regressions import compaction, snapshots
from tests.sim.regressions.journals import entry, open_journal, state_of, voted
from tests.sim.regressions.stage import MS, SECOND, Stage, played_on
from tests.sim.regressions.table import Regression, attempt
from tests.support.memory_disk import MemoryDisk, PowerCut

# -- the WAL alone --


def _term_vote_torn() -> list[str]:
    disk = MemoryDisk()
    writer = open_journal(disk)
    old, new = voted(7, "0001-001"), voted(8, "0001-003")
    writer.write([(old, [])])
    start = writer._position
    writer.write([(new, [])])
    seen = set()
    for size in range(writer._position - start + 1):
        for low, high in ((start + size, writer._position), (start, start + size)):
            torn = disk.copy()
            torn.names[segment_name(1)].current[low:high] = bytes(high - low)
            seen.add(state_of(torn)[0])
    return [
        f"term {state.term} with vote {state.vote!r} after tearing"
        for state in sorted(seen, key=str)
        if state not in (old, new)
    ]


def scenario_02_term_vote_torn() -> list[str]:
    return attempt(_term_vote_torn)


def scenario_03_rewrite_keeps_hardstate() -> list[str]:
    return attempt(compaction.keeps_hard_state)


def _dirent_lost() -> list[str]:
    lines = []
    for steps in range(1, 12):
        disk = MemoryDisk()
        writer = open_journal(disk)
        writer.write([(voted(1, "0001-001"), [entry(1, 1, b"a" * 700)])])
        disk.trip_at = disk.operations + steps
        acked = 1
        try:
            writer.write([(None, [entry(2, 1, b"b" * 700)])])
            acked = 2
        except PowerCut:
            pass
        survivor = MemoryDisk()  # every unsynced directory entry is lost
        for name, file in disk.durable_names.items():
            survivor.names[name] = file.survivor(survivor, random.Random(1))
        left = len(state_of(survivor)[1])
        if left < acked:
            lines.append(f"power cut at step {steps}: {acked} entries acknowledged, {left} are left")
    return lines


def scenario_06_dirent_lost() -> list[str]:
    return attempt(_dirent_lost) + attempt(compaction.keeps_names)


def _torn_tail() -> list[str]:
    """Tear a last batch of three records by losing every subset of its sectors."""
    disk = MemoryDisk()
    writer = open_journal(disk)
    writer.write([(voted(1, "0001-001"), [entry(1, 1), entry(2, 1)])])
    start, old = writer._position, bytes(disk.names[segment_name(1)].current)
    torn = [entry(3, 1, b"x" * 20), entry(4, 1, b"y" * 20), entry(5, 1, b"z" * 20)]
    writer.write([(None, torn)])
    step = (writer._position - start + 5) // 6
    lines = []
    for kept in itertools.product((False, True), repeat=6):
        cut = disk.copy()
        content = cut.names[segment_name(1)].current
        for place, keep in enumerate(kept):
            if not keep:
                low = start + place * step
                content[low : low + step] = old[low : low + step]
        lines += [f"sectors {''.join('01'[keep] for keep in kept)}: {line}" for line in _goes_on(cut, torn)]
    return lines


def _goes_on(disk: MemoryDisk, torn: list[Entry]) -> list[str]:
    """Check that recovery keeps the acknowledged entries and a prefix of `torn`.

    An entry of any size that is appended afterwards must not bring back any other.
    """
    try:
        _, found = state_of(disk)
        if list(found[:2]) != [entry(1, 1), entry(2, 1)] or list(found[2:]) != torn[: len(found) - 2]:
            return [f"left are entries {[item.index for item in found]}"]
        for size in range(1, 80, 8):
            further, new = disk.copy(), entry(len(found) + 1, 2, b"n" * size)
            open_journal(further).write([(None, [new])])
            again = state_of(further)[1]
            if again != (*found, new):
                return [
                    f"entries {[item.index for item in again]} after one more was written to {len(found)}"
                ]
    except WalCorrupt as error:
        return [f"recovery failed: {error}"]
    return []


def scenario_07_torn_tail() -> list[str]:
    return attempt(_torn_tail) + attempt(compaction.tears_at_a_beginning)


# -- a whole cluster ---------------------------------------------------------------------------------------


@played_on(lambda: Stage("list", "register", sync_min_us=5 * MS, sync_max_us=20 * MS))
def scenario_04_all_restart_cold(stage: Stage) -> None:
    """Kill all nodes at once and restart them in every order, with delays, while reading from replicas.

    The disks are slow, so that a leader is known for a while before it commits an entry of its term.
    """
    term = 0
    value = str(stage.acked(stage.set()).argument)
    for number, order in enumerate(itertools.permutations(stage.others())):
        stage.acked(stage.rpush())
        stage.settle()
        stage.kill(*order, power=bool(number % 2))
        for machine in order:
            stage.start(machine)
            stage.go(60 * MS)
        shown = _ask_replicas(stage)
        stage.expect(shown <= {value}, f"after a restart of all a replica showed {sorted(shown)}")
        stage.acked(stage.rpush(), 5 * SECOND)
        stage.expect(stage.highest_term() > term, f"term {term} fell to {stage.highest_term()}")
        term = stage.highest_term()


def _ask_replicas(stage: Stage) -> set[str]:
    """Send READONLY GETs to every node until all replicas are up to date, and return the values read."""
    wires = [stage.wire(machine) for machine in stage.others() if machine.node is not None]
    for wire in wires:
        wire.send("READONLY")
    for _ in range(400):
        for wire in wires:
            wire.send("GET", stage.key("register"))
        stage.go(2 * MS)
        if stage.sim._settled():
            break
    lines = [line for wire in wires for line in wire.take().decode().split("\r\n")]
    return {line for line in lines if line.startswith("v") or line == "$-1"}


@played_on(lambda: Stage("list", sync_min_us=5 * MS, sync_max_us=20 * MS))
def scenario_05_ack_before_fsync(stage: Stage) -> None:
    """With slow disks, cut the power of all nodes at the instant a write is acknowledged."""
    stage.spoil_disks()
    for _ in range(6):
        stage.acked(stage.rpush())
        stage.kill(*stage.others(), power=True)
        stage.start(*stage.others())
        stage.primary()


def _rot(segment_bytes: int) -> list[str]:
    """Flip a bit in a committed record of a node that is then needed for a majority.

    Snapshots are disabled, as in a shard too small for a member to recover, so the node must stay down.
    """
    stage = Stage("list", segment_bytes=segment_bytes)

    def script() -> None:
        for _ in range(40):
            stage.acked(stage.rpush())
        stage.settle()
        rotten, _, gone = stage.others()
        stage.kill(rotten, gone)
        file = rotten.disk.names[rotten.log_paths()[0]]
        file.rot(file.durable.index(b"\r\nv3\r\n") + 2, 0)
        stage.expect(_is_refused(stage, rotten), "a log with a hole in it is believed")
        rotten.disk.damages += 1
        stage.start(rotten)
        stage.go(2 * SECOND)
        stage.expect(rotten.node is None, f"{rotten.id} started on a log with a hole in it")
        stage.expect(rotten.corrupt, f"{rotten.id} has not noticed what its disk lost")
        stage.expect(not stage.sim.primaries_of(rotten.shard), "a primary without a healthy majority")
        stage.start(gone)
        stage.acked(stage.rpush(stage.primary()))

    return stage.play(script)


def _is_refused(stage: Stage, machine: Machine) -> bool:
    try:
        WalWriter.open(
            machine.data.open_directory("wal"), f"sim/{machine.id}", stage.sim.config.segment_bytes
        )
    except WalCorrupt:
        return True
    return False


def scenario_08_mid_log_rot() -> list[str]:
    """Corrupt a finished segment and the active one, without and with snapshots."""
    return _rot(4 << 10) + _rot(64 << 10) + snapshots.scenario_08_with_snapshots()


@played_on(lambda: Stage("list", restart_us=50 * MS))
def scenario_09_fsync_eio_once(stage: Stage) -> None:
    """Fail one fsync with EIO on a replica whose acknowledgement is needed.

    Data that the replica reads from the page cache after its restart is not on disk unless it is rewritten.
    """
    stage.spoil_disks()
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    victim, away = stage.others(primary)
    stage.kill(away)
    victim.disk.fail_syncs = 1
    incarnations = victim.incarnations
    op = stage.rpush(primary)
    stage.until(lambda: victim.process is None, "the end of a process whose fsync failed")
    stage.expect(not stage.is_over(op), "acknowledged although one fsync of two failed")
    stage.until(lambda: victim.incarnations > incarnations and victim.node is not None, "its restart")
    stage.acked(op)
    # Cut all power and keep the old primary down, so that only the victim's disk has the write.
    stage.kill(primary, victim, power=True)
    stage.start(victim, away)
    stage.primary(but=primary)
    stage.acked(stage.rpush())
    stage.start(primary)


def scenario_10_disk_full_and_stall() -> list[str]:
    return _disk_full() + _disk_stall() + snapshots.no_space_for_a_snapshot()


@played_on(lambda: Stage("list", segment_bytes=4 << 10))
def _disk_full(stage: Stage) -> None:
    """Fill the primary's disk. It must exit when it needs a new segment, and another node must serve in
    time."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    stage.sim.faults.disk_full([primary])
    for _ in range(200):
        stage.done(stage.rpush())
        if primary.process is None:
            break
    stage.expect(primary.process is None, "a node with a full disk goes on")
    stage.primary(but=primary, within_us=3 * 300 * MS + 100 * MS)
    stage.acked(stage.rpush())
    stage.expect(not (primary.node and primary.node.leads), "a node with a full disk leads")


@played_on(lambda: Stage("list", op_timeout_us=4 * SECOND))
def _disk_stall(stage: Stage) -> None:
    """Stall disks. The shard must serve while a majority can write, and acknowledge nothing otherwise."""
    stage.acked(stage.rpush())
    stage.settle()
    primary = stage.primary()
    slow, other = stage.others(primary)
    # Stall the leader's disk. The other two still write.
    unstall = stage.sim.faults.disk_stall([primary], 30 * SECOND)
    stage.acked(stage.rpush(primary), 900 * MS)
    # Also stall a replica's disk. A write now reaches only one disk and must not be acknowledged. The leader
    # steps down, so the write ends in doubt.
    unstall_both = stage.sim.faults.disk_stall([slow], 30 * SECOND)
    op = stage.rpush(primary)
    stage.go(2 * SECOND)
    stage.expect(op.result is not Result.OK, "acknowledged with one durable copy")
    unstall_both()
    stage.done(op)
    stage.acked(stage.rpush(stage.primary()))
    unstall()
    stage.expect(other.node is not None, "a healthy node has gone")


REGRESSIONS = (
    Regression(
        2, "term-vote-torn", "A torn hard state is the old pair or the new one.", scenario_02_term_vote_torn
    ),
    Regression(
        3,
        "rewrite-keeps-hardstate",
        "Compaction of the log keeps term and vote.",
        scenario_03_rewrite_keeps_hardstate,
    ),
    Regression(
        4,
        "all-restart-cold",
        "Terms never fall and nothing acknowledged is gone.",
        scenario_04_all_restart_cold,
    ),
    Regression(
        5,
        "ack-before-fsync",
        "Every acknowledgement outlives a power cut of all.",
        scenario_05_ack_before_fsync,
    ),
    Regression(
        6,
        "dirent-lost",
        "A segment whose directory entry was lost held nothing acknowledged.",
        scenario_06_dirent_lost,
    ),
    Regression(
        7,
        "torn-tail",
        "A torn tail loses only unacknowledged entries, and the node starts.",
        scenario_07_torn_tail,
    ),
    Regression(
        8,
        "mid-log-rot",
        "Corrupt data is detected and fetched from peers, and the node does not vote meanwhile.",
        scenario_08_mid_log_rot,
    ),
    Regression(
        9,
        "fsync-eio-once",
        "After a failed fsync a node stops, and does not trust the page cache.",
        scenario_09_fsync_eio_once,
    ),
    Regression(
        10,
        "disk-full-and-stall",
        "No acknowledgement depends on a full or stalled disk, and other nodes serve in time.",
        scenario_10_disk_full_and_stall,
    ),
)
