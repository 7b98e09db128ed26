"""A node that installs a snapshot does not keep the entries of its former log in memory."""

from tests.sim.regressions.snapshots import leave_behind, make_stage


def test_installed_snapshot_frees_the_cached_entries():
    stage = make_stage()
    stage.sim._boot()
    stage.acked(stage.rpush())
    stage.settle()
    victim = stage.others(stage.primary())[0]
    old = stage.raft(victim)
    reconnect = stage.sim.faults.isolate([victim])
    leave_behind(stage, victim, old.last_index)
    assert old.memory_bytes > 0
    reconnect()
    assert stage.until(lambda: stage.raft(victim) is not old, "the snapshot is installed")
    assert old.memory_bytes == 0
