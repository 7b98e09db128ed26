"""A consistent cut on simulated nodes: its snapshots have states that the shards had at one instant."""

from functools import partial

import pytest

from azimuth.cluster.backups.commands.consistent_cut import HOLD_MS, ConsistentCut, CutFailed
from azimuth.cluster.backups.consistent_cut import SAVED_MAX, state_of
from azimuth.cluster.runtime.pb.admin_pb2 import CutRequest
from azimuth.cluster.sim.operators.runner import ignore
from tests.sim.regressions.stage import MS, SECOND, Wire
from tests.sim.small_cluster import booted

pytestmark = pytest.mark.ci

SHARDS = ("0001", "0002")
WRITE_MS = 10


class Cluster:
    """Two shards with a client each, which writes at a fixed rate without waiting for replies."""

    def __init__(self, **settings):
        settings = {"replicas": 2, "snapshot_bytes": 1 << 20, "primaries_return_after_us": 0, **settings}
        self.sim = sim = booted(shards=2, **settings)
        assert sim.go(5 * SECOND, sim._settled)
        self.primaries = [sim.primaries_of(shard)[0] for shard in SHARDS]
        self.savers = [
            next((it for it in self.engines(primary.shard) if it is not primary), primary)
            for primary in self.primaries
        ]
        self.wires = [Wire(primary.process) for primary in self.primaries]
        self.seen = set()  # the pairs of offsets that the shards have had committed at one instant
        self.before_step = lambda step, sleep: None
        self._write()
        sim.go(50 * MS)

    def engines(self, shard):
        return [it for it in self.sim.machines_in_order if it.shard == shard and not it.spec.journal_only]

    def _write(self):
        for shard, wire in zip(SHARDS, self.wires, strict=True):
            wire.send("INCR", f"{{{self.sim.tags[shard]}}}written")
        self.sim.world.after(WRITE_MS * MS, self._write)

    def replies(self):
        return [wire.raw.count(b":") for wire in self.wires]

    def go(self, duration_us, condition=lambda: False):
        def observe():
            nodes = ([it.node for it in self.engines(shard) if it.node] for shard in SHARDS)
            self.seen.add(tuple(max((it.replica.commit_offset for it in each), default=0) for each in nodes))
            return condition()

        return self.sim.go(duration_us, observe)

    def start_cut(self):
        def operation(platform):
            admin, call_each = platform.admin(), platform.admin().call_each
            found = admin.statuses([it.id for it in self.primaries])

            def intercepted(requests, *arguments):
                self.before_step(next(iter(requests.values())).step, admin.clock.sleep)
                return call_each(requests, *arguments)

            admin.call_each = intercepted
            pairs = zip(self.savers, self.primaries, strict=True)
            self.cut = ConsistentCut(admin, {saver.id: found[primary.id] for saver, primary in pairs}, 0)
            try:
                self.cut.take(ignore)
            except CutFailed as error:
                self.failure = str(error)

        self.failure = ""
        self.job = self.sim.operators.run("snapshot create", operation)

    def take_cut(self):
        """Return why the cut has failed, or ""."""
        self.start_cut()
        assert self.go(20 * SECOND, lambda: self.job.is_done)
        return self.failure

    def saved(self, saver):
        """Return the result of a request for the last cut's snapshot."""
        results = []
        saver.node.inner.cuts.take(self.cut.id, lambda *it: results.append(it))
        assert self.go(5 * SECOND, lambda: bool(results))
        return results[0]


@pytest.mark.parametrize("native", [False, True])
@pytest.mark.parametrize(
    "settings",
    [
        {},
        {"read_mode": "quorum"},
        {"forks": False},
        {"snapshot_bytes": 100},
        {"replicas": 0},
        {"replicas": 0, "has_replay_memory": False},
    ],
    ids=str,
)
def test_snapshots_have_the_states_of_one_instant_although_they_are_fetched_later(settings, native):
    cluster = Cluster(native=native, **settings)
    assert not cluster.take_cut()
    before = cluster.replies()
    cluster.go(100 * MS)
    assert all(now > then + 5 for now, then in zip(cluster.replies(), before, strict=True))
    snapshots = [cluster.saved(saver)[0] for saver in cluster.savers]
    assert [state_of(it) for it in snapshots] == list(cluster.cut.states.values())
    assert tuple(it.offset for it in snapshots) in cluster.seen
    assert cluster.sim.violations == []


@pytest.mark.parametrize("replicas", [0, 2])
def test_clients_do_not_wait_for_a_fork(replicas):
    cluster = Cluster(replicas=replicas)
    for saver in cluster.savers:
        saver.node.forks.fault = "late"
    began_us = cluster.sim.world.now
    assert not cluster.take_cut()
    assert cluster.sim.world.now - began_us < 50 * MS


@pytest.mark.parametrize("native", [False, True])
def test_hold_of_a_killed_command_stops_acknowledgements_and_ends_by_itself(native):
    cluster, steps = Cluster(native=native), []
    cluster.before_step = lambda step, sleep: steps.append(step) or (step == CutRequest.SAVE and sleep(60))
    cluster.start_cut()
    assert cluster.go(SECOND, lambda: CutRequest.SAVE in steps)
    cluster.job.kill()
    cluster.go(10 * MS)
    before = cluster.replies()
    cluster.go((HOLD_MS - 50) * MS)
    assert cluster.replies() == before
    cluster.go(100 * MS)
    assert all(now > then + HOLD_MS // WRITE_MS for now, then in zip(cluster.replies(), before, strict=True))


@pytest.mark.parametrize("late_step", [CutRequest.SAVE, CutRequest.RELEASE])
def test_lapsed_hold_yields_no_cut(late_step):
    cluster = Cluster()
    cluster.before_step = lambda step, sleep: step == late_step and sleep(HOLD_MS / 1000)
    assert "its hold has lapsed" in cluster.take_cut()
    assert not cluster.cut.states


def test_fork_that_compacts_the_log_of_a_primary_does_not_end_its_hold():
    cluster = Cluster()
    snapshots = cluster.primaries[0].node.inner.snapshots

    def fork(step, sleep):
        if step == CutRequest.RELEASE:
            sleep(0.03)
            snapshots.take(lambda *result: None, needs_digest=False)
            assert snapshots.job is not None
            sleep(0.03)

    cluster.before_step = fork
    assert not cluster.take_cut()


def test_cut_fails_if_a_shard_commits_in_spite_of_its_hold(monkeypatch):
    cluster = Cluster()
    monkeypatch.setattr(type(cluster.primaries[0].node.inner.cuts), "is_holding", False)
    cluster.before_step = lambda step, sleep: step == CutRequest.RELEASE and sleep(0.03)
    assert "changed while its writes were held" in cluster.take_cut()


def test_primary_that_was_cut_off_during_its_hold_confirms_no_cut():
    cluster = Cluster()

    def isolate(step, sleep):
        if step == CutRequest.RELEASE:
            cluster.sim.faults.isolate(cluster.primaries[:1])
            sleep(0.145)  # its lease has expired, but it has not stepped down

    cluster.before_step = isolate
    assert "no majority follows it" in cluster.take_cut()


def test_shard_that_stops_answering_does_not_hold_the_other():
    cluster = Cluster()
    pause = partial(cluster.sim.faults.pause, cluster.engines("0002"))
    cluster.before_step = lambda step, sleep: step == CutRequest.HOLD and pause()
    before = cluster.replies()[0]
    cluster.start_cut()
    cluster.go((HOLD_MS + 50) * MS)
    assert cluster.replies()[0] > before + HOLD_MS // WRITE_MS and not cluster.job.is_done
    assert cluster.go(5 * SECOND, lambda: cluster.job.is_done) and "does not answer" in cluster.failure


def test_node_keeps_only_the_newest_snapshots_of_killed_commands(monkeypatch):
    monkeypatch.setattr("azimuth.cluster.backups.consistent_cut.KEEP_US", SECOND)
    cluster = Cluster()
    snapshots = cluster.savers[0].node.inner.snapshots
    for _ in range(SAVED_MAX + 2):
        assert not cluster.take_cut()
        cluster.go(50 * MS)
    assert len(snapshots.kept) == SAVED_MAX
    cluster.go(SECOND)
    assert len(snapshots.kept) == 2
    assert cluster.saved(cluster.savers[0]) == (None, "it no longer has the snapshot that it had begun")
