"""The check of a leader's heartbeats."""

from azimuth.cluster.sim.faults.restore import Loading
from azimuth.cluster.sim.invariants.lease_changes import watch_lease
from tests.sim.regressions.stage import MS, Stage


def test_leader_that_has_stopped_to_load_a_file_owes_no_heartbeats() -> None:
    stage = Stage("register", snapshot_bytes=100_000, native=True)
    stage.sim.safety.on_node_created.add(watch_lease)

    def script() -> None:
        primary = stage.primary()
        node = stage.node(primary).inner
        stage.go(200 * MS)
        repair = stage.sim.faults.disk_slow([primary], 100 * MS)  # the followers commit without this disk
        Loading(stage.sim, primary).go_on(MS)
        stage.until(lambda: node.installing, "the leader stops")
        stopped_us = node.raft.clock.now_us
        stage.until(lambda: node.raft.clock.now_us > stopped_us + 50 * MS, "a late sync advances Raft's time")
        stage.go(30 * MS)
        assert node.installing and node.raft.is_leader
        repair()
        stage.until(lambda: not node.installing, "the file is installed")
        assert not node.raft.is_leader

    assert stage.play(script) == []
