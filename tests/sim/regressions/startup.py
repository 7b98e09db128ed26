"""A node's start with a corrupt, missing or set-aside log, and power cuts during that start."""

from azimuth.cluster.sim.machine.process import Machine
from tests.sim.regressions.snapshots import make_stage, write_until
from tests.sim.regressions.stage import MS, Stage, played_on
from tests.sim.regressions.table import Regression

SYNC_US = 200
STARTUP_SYNCS = 9  # more than a start needs until its new log has a segment


def stopped_follower(stage: Stage) -> Machine:
    """Get a write acknowledged, then kill a follower and return it."""
    stage.acked(stage.rpush())
    stage.settle()
    follower = stage.others(stage.primary())[0]
    stage.kill(follower)
    return follower


def expect_recovery(stage: Stage, machine: Machine) -> None:
    """Start `machine`, expect that it does not start as a voter, and wait until it has recovered."""
    stage.isolate(machine)
    stage.start(machine)
    stage.until(lambda: machine.node is not None, "its start")
    stage.expect(stage.raft(machine).recovering, f"{machine.id} votes without its log")
    stage.heal()
    stage.until(lambda: not machine.recovering, "the end of its recovery")


@played_on(lambda: make_stage(sync_min_us=SYNC_US, sync_max_us=SYNC_US, names_in_any_order=True))
def power_cut_during_start(stage: Stage, *, is_missing: bool) -> None:
    """Corrupt or remove a follower's log, and cut the power during each sync of its next start in turn."""
    for syncs in range(STARTUP_SYNCS):
        follower = stopped_follower(stage)
        if is_missing:
            follower.wipe()
        else:
            follower.disk.names[follower.log_paths()[0]].rot(0, 0)
            follower.disk.damages += 1
        stage.start(follower)
        stage.go(syncs * SYNC_US + SYNC_US // 2)
        stage.kill(follower, power=True)
        expect_recovery(stage, follower)


@played_on(lambda: make_stage(segment_bytes=4 << 10))
def snapshots_come_back(stage: Stage, *, uses_new_log: bool) -> None:
    """Start a follower without its snapshots, so that it sets its compacted log aside, and then with them.

    It takes the log back only if it has not used the new log, even if that has been lost too.
    """
    stage.acked(stage.rpush())
    follower = stage.others(stage.primary())[0]
    write_until(stage, lambda: follower.log_paths()[0] > "wal/00000001.wal", "no segment was removed")
    stage.settle()
    stage.kill(follower)
    files = follower.data
    with follower.disk.instantly():
        files.rename_directory("snapshots", "unmounted")
    follower.disk.damages += 1
    if not uses_new_log:
        stage.isolate(follower)
    stage.start(follower)
    stage.until(lambda: follower.node is not None, "its start")
    stage.expect(files.exists("wal.bad"), "the log was not set aside")
    if uses_new_log:
        stage.until(lambda: stage.raft(follower).term > 0, "a term in the new log")
    stage.go(2 * MS)
    stage.kill(follower)
    with follower.disk.instantly():
        files.remove_directory("snapshots")
        files.rename_directory("unmounted", "snapshots")
        if uses_new_log:
            files.remove_directory("wal")
    follower.disk.damages += 1
    stage.start(follower)
    stage.until(lambda: follower.node is not None, "its start")
    stage.expect(stage.raft(follower).recovering == uses_new_log, "it starts with the wrong log")
    stage.heal()


def scenario_startup() -> list[str]:
    found = power_cut_during_start(is_missing=False) + power_cut_during_start(is_missing=True)
    return found + snapshots_come_back(uses_new_log=False) + snapshots_come_back(uses_new_log=True)


REGRESSIONS = (
    Regression(
        47,
        "startup",
        "A node without its log does not start as a voter, wherever a power cut has interrupted a start.",
        scenario_startup,
    ),
)
