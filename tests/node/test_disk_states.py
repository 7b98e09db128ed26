"""Members remember each other's disks, and keep committed entries that their shard has lost."""

import msgpack
import pytest

from azimuth.cluster.errors import NewerFormat
from azimuth.cluster.node.disk_states import DiskState, decode, encode
from azimuth.cluster.node.shard_version import ShardVersion
from azimuth.cluster.raft.term_history import TermSpan
from azimuth.cluster.shard import settings
from azimuth.cluster.sim.kernel.disk import SimFile
from azimuth.cluster.sim.simulation import Simulation
from azimuth.cluster.version import OLDEST_VERSION
from tests.sim.regressions.stage import MS, SECOND, Stage

pytestmark = pytest.mark.ci

TABLE = "snapshots/disk-states"


def copy_of(machine):
    return {name: bytes(file.current) for name, file in machine.disk.names.items()}


def put_back(stage, machine, copy):
    """Replace the files of the stopped `machine` by those in `copy`."""
    machine.disk.lose()
    with machine.disk.instantly():
        for name, data in copy.items():
            machine.disk.add(name, SimFile(machine.disk, data))
    machine.disk.write_back(stage.sim.world.now, stage.sim.world.now)
    stage.sim.safety.on_old_disk(machine.id)


def problems(stage, machine):
    return " ".join(stage.node(machine).inner.disk_states.problems())


def settled_stage(snapshot_bytes=1 << 20):
    """Return a started stage whose members have stored their tables, with its primary and two followers."""
    stage = Stage("counter", snapshot_bytes=snapshot_bytes)
    stage.sim._boot()
    stage.go(300 * MS)
    return stage, stage.primary(), *stage.others(stage.primary())


@pytest.mark.parametrize("keeps_table", [False, True])
def test_restarts_do_not_hide_an_old_disk_from_a_peer_that_has_seen_a_later_start(keeps_table):
    stage, primary, copied, lagging = settled_stage()
    copy = copy_of(copied)
    stage.kill(copied)
    stage.start(copied)
    stage.go(500 * MS)
    stage.kill(lagging)
    stage.acked(stage.incr())
    stage.go(2 * SECOND)
    stage.kill(primary, copied)
    put_back(stage, copied, copy | ({TABLE: copy_of(copied)[TABLE]} if keeps_table else {}))
    for _ in range(3):
        stage.start(copied)
        stage.go(300 * MS)
        stage.kill(copied)
    for _ in range(2):  # the second start follows the new generation
        stage.start(copied, lagging)
        stage.go(2 * SECOND)
        assert not stage.sim.primaries_of("0001") and f"waits for {primary.id}" in problems(stage, copied)
        stage.kill(copied, lagging)
    stage.start(primary, copied, lagging)
    stage.acked(stage.incr(stage.primary()))
    stage.go(SECOND)
    assert not (problems(stage, copied) or stage.lines or stage.sim.violations)


def test_follower_on_a_disk_that_is_a_moment_old_recovers_from_its_leader():
    stage, primary, copied, _ = settled_stage()
    copy = copy_of(copied)
    stage.acked(stage.incr())
    stage.settle()
    stage.kill(copied)
    put_back(stage, copied, copy)
    stage.start(copied)
    stage.go(3 * SECOND)
    assert stage.raft(copied).commit_index == stage.raft(primary).commit_index
    assert stage.raft(copied).is_log_complete and not stage.sim.violations


@pytest.mark.parametrize(("is_compacted", "elections"), [(False, 0), (True, 0), (False, 1), (False, 2)])
def test_former_primary_keeps_committed_entries_that_its_shard_has_lost(is_compacted, elections, monkeypatch):
    """After `elections` that the third member has missed, the shard uses their terms again."""
    stage, primary, copied, lagging = settled_stage(2_000)
    stage.kill(lagging)
    copies = {it: copy_of(it) for it in (primary, copied)}  # the third member never sees a later state
    for _ in range(elections):
        stage.sim.faults.transfer(primary)
        primary, copied = stage.primary(but=primary), primary
        stage.go(300 * MS)
    for _ in range(3):
        stage.acked(stage.incr())
    stage.go(2 * SECOND)
    committed = stage.raft(primary).commit_index
    entries = list(stage.raft(primary).entries(committed - 2, committed, 1 << 20))
    stage.kill(primary, copied)
    put_back(stage, copied, copies[copied])
    switch_off_checks(stage.sim, monkeypatch)
    stage.start(copied, lagging)
    stage.acked(stage.incr(leader := stage.primary()))
    while is_compacted and stage.raft(leader).first_index <= committed + 1:
        stage.acked(stage.incr(leader))
    stage.go(SECOND)
    for _ in range(2):
        stage.start(primary)
        stage.go(3 * SECOND)
        assert "acknowledged writes that its shard has lost" in problems(stage, primary)
        assert list(stage.raft(primary).entries(committed - 2, committed, 1 << 20)) == entries
        stage.acked(stage.incr(stage.primary()))
        stage.kill(primary)
    assert not stage.lines


def switch_off_checks(sim: Simulation, monkeypatch):
    """Let a run continue after the loss of a write, and let its nodes refuse messages as real ones do."""
    monkeypatch.setattr("azimuth.cluster.node.contradictions.Contradictions._refuse", lambda *args: None)
    monkeypatch.setattr(sim, "violate", lambda violation: None)
    sim.network.on_sent = sim.network.on_delivered = lambda *args: None
    for machine in sim.machines_in_order:
        machine.watcher = type(sim.safety).__base__()


def test_nothing_is_stored_while_a_member_may_run_the_previous_release(monkeypatch):
    monkeypatch.setattr(ShardVersion, "committed", OLDEST_VERSION)
    stage, primary, *_ = settled_stage()
    stage.go(SECOND)
    node = stage.node(primary).inner
    assert not (node.handshake.disk_states or node.cluster_settings._local.storage_format)
    assert TABLE not in primary.disk.names


def test_settings_file_marks_the_storage_format():
    _, primary, *_ = settled_stage()
    data = bytes(primary.disk.names["snapshots/settings"].current)
    assert msgpack.unpackb(data[4:])[3:] == [6]
    settings.check_local_format(data)
    with pytest.raises(NewerFormat, match="storage format 7"):
        settings.check_local_format(settings.LocalSettings(storage_format=7).encode("cluster"))


def test_damaged_or_malformed_table_counts_as_empty():
    table = {"0001-001": DiskState(1, 2, 3)}, [TermSpan(2, 1, 3, 99)]
    data = encode(*table)
    assert decode(data) == table
    damaged = [data[:at] + bytes([data[at] ^ 1]) + data[at + 1 :] for at in range(len(data))]
    malformed = [encode({"a": row}, []) for row in ([1, 2, 3, 4], ["1"], [-1], 7)] + [encode([1], [])]
    assert all(decode(each) == ({}, []) for each in [b"", *damaged, *malformed])
