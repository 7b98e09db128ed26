"""Drains and restarts from different directories never stop a shard between them."""

from dataclasses import replace
from unittest.mock import Mock, patch

import pytest

from azimuth.cluster.control.kubernetes import rollout
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations import drain
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.failover import fail_over
from azimuth.cluster.operations.find_unfinished import unfinished_operations
from azimuth.cluster.operations.shards import add_shard
from azimuth.cluster.sim.model.engine import NEWER_VERSION
from azimuth.cluster.sim.operators.commands import run_upgrade
from azimuth.cluster.sim.operators.platform import Directory, SimPlatform
from azimuth.cluster.sim.operators.runner import ignore
from tests.sim.regressions.stage import SECOND
from tests.sim.small_cluster import booted

pytestmark = pytest.mark.ci

OPERATIONS = {
    "az drain": lambda platform, az="az-b": drain.drain(platform, az, ignore),
    "az undrain": lambda platform, az, force=False: drain.undrain(platform, az, ignore, 0, force=force),
    "upgrade": run_upgrade,
    "failover": lambda platform, to=None: fail_over(platform, platform.admin(), "0001", ignore, to),
    "shard add": lambda platform: add_shard(platform, ignore),
}


@pytest.fixture
def sim():
    return booted(replicas=2, primaries_return_after_us=0)


def start(sim, name, *arguments, directory=None):
    directory = directory or Directory("other", sim.topology)
    return sim.operators.run(name, lambda platform: OPERATIONS[name](platform, *arguments), directory)


def error_of(sim, job):
    assert sim.go(60 * SECOND, lambda: job.is_done or job.error)
    error = job.error
    job.kill()
    assert sim.violations == []
    return error


def run(sim, name, *arguments, **options):
    return error_of(sim, start(sim, name, *arguments, **options))


def unfinished(sim):
    def read(platform):
        answers = ask(platform.topology, platform.admin(), platform.node_ids())
        found.extend(it.description for it in unfinished_operations(platform, answers))

    found = []
    assert not error_of(sim, sim.operators.run("status", read, Directory("third", sim.topology)))
    return found


def pause_before(step, sim, monkeypatch):
    """Suspend the first operator's command before its first `step`. Returns a list, which resumes that
    command when it is cleared."""
    original, waiting = getattr(SimPlatform, step), []

    def wait(platform, nodes):
        if platform.files is sim.operators.directory:
            monkeypatch.setattr(SimPlatform, step, original)
            waiting.extend(nodes)
            while waiting:
                platform.clock.sleep(0.1)
        return original(platform, nodes)

    monkeypatch.setattr(SimPlatform, step, wait)
    return waiting


@pytest.mark.parametrize("first", ["az drain", "upgrade"])
@pytest.mark.parametrize("second", ["az drain", "upgrade"])
def test_command_that_is_paused_before_its_stop_keeps_others_from_stopping(sim, first, second, monkeypatch):
    waiting = pause_before("stop", sim, monkeypatch)
    paused = start(sim, first, directory=sim.operators.directory)
    assert sim.go(10 * SECOND, lambda: waiting)
    zone = next(az for az in sim.config.azs if az != sim.machines[waiting[0]].az)
    rival = start(sim, second, *[zone] * (second == "az drain"))
    sim.go(3 * SECOND, lambda: rival.is_done or rival.error)
    is_waiting = first == second == "upgrade"
    assert is_waiting or f"azimuth az undrain {sim.machines[waiting[0]].az}" in error_of(sim, rival)
    assert all(it.alive for it in sim.machines_in_order if it.id not in waiting)
    waiting.clear()
    assert not error_of(sim, paused)
    if is_waiting:
        assert sim.go(60 * SECOND, lambda: rival.is_done)
    assert sim.violations == [] and unfinished(sim) == []


@pytest.mark.parametrize("first", ["az drain", "upgrade"])
def test_undrain_leaves_the_claim_of_a_command_that_still_runs(sim, first, monkeypatch):
    waiting = pause_before("stop", sim, monkeypatch)
    paused = start(sim, first, directory=sim.operators.directory)
    assert sim.go(10 * SECOND, lambda: waiting)
    zone = sim.machines[waiting[0]].az
    assert "a command in operator is" in run(sim, "az undrain", zone)
    assert "cannot also do without" in run(sim, "az drain", next(az for az in sim.config.azs if az != zone))
    waiting.clear()
    assert not error_of(sim, paused) and not run(sim, "az undrain", zone) and unfinished(sim) == []


def test_drain_that_has_failed_is_reverted_from_another_directory(sim, monkeypatch):
    monkeypatch.setattr(SimPlatform, "stop", Mock(side_effect=LaunchError("it does not stop")))
    assert "it does not stop" in run(sim, "az drain", "az-a", directory=sim.operators.directory)
    assert "az-a is drained" in run(sim, "az drain", "az-b")
    assert not run(sim, "az undrain", "az-a") and unfinished(sim) == []


class Pods:
    """The Kubernetes API for the simulated nodes. An evicted pod serves on until `replace` is called."""

    def __init__(self, sim, monkeypatch):
        self.sim, self.terminating, self.updated, self.jobs = sim, [], set(), {}
        monkeypatch.setattr(rollout, "pod_name", lambda node: f"db-{node.id.replace('-', '')}")

    def find(self, kind, selector):
        if kind == "pods":
            return [self._pod(rollout.pod_name(it.spec)) for it in self.sim.machines_in_order]
        status = {"observedGeneration": 1, "updateRevision": "new"}
        return [{"metadata": {"name": "db", "generation": 1}, "status": status}]

    def _pod(self, name):
        labels = {"controller-revision-hash": "new" if name in self.updated else "old"}
        deletion = {"deletionTimestamp": "now"} if name in self.terminating else {}
        status = {
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "node", "state": {"running": {}}}],
        }
        return {"metadata": {"name": name, "uid": name, "labels": labels, **deletion}, "status": status}

    def get(self, kind, name):
        return {"status": {"phase": self.jobs[name]}}

    def evict(self, pod, uid):
        self.terminating.append(pod)
        return True

    def replace(self):
        while self.terminating:
            self.updated.add(self.terminating.pop())

    def roll_out(self, job, log=ignore):
        """Start a rollout in the pod `job`."""

        def run_job(platform):
            def until(pending):
                while missing := pending():
                    log(missing)
                    platform.clock.sleep(0.2)

            with patch("socket.gethostname", return_value=job):
                command = rollout.Rollout(self, platform, "", Mock(until=until))
            command.run()

        self.jobs[job] = "Running"
        return self.sim.operators.run("kubernetes rollout", run_job, Directory(job, self.sim.topology))

    def finish(self, job):
        assert self.sim.go(60 * SECOND, lambda: self.replace() or job.is_done), job.error
        assert len(self.updated) == 3 and unfinished(self.sim) == []


def test_rollout_holds_its_claim_while_the_evicted_pod_serves_and_the_next_one_ends_it(sim, monkeypatch):
    pods = Pods(sim, monkeypatch)
    killed = pods.roll_out("first")
    assert sim.go(10 * SECOND, lambda: pods.terminating)
    sim.go(SECOND, lambda: False)
    zone = next(it.az for it in sim.machines_in_order if rollout.pod_name(it.spec) not in pods.terminating)
    assert "a command in pod first is restarting" in run(sim, "az drain", zone)
    killed.kill()
    pods.replace()
    obstacles = []
    second = pods.roll_out("second", obstacles.append)
    assert sim.go(10 * SECOND, lambda: obstacles) and "pod first is restarting" in obstacles[0]
    pods.jobs["first"] = "Failed"
    pods.finish(second)


def test_rollout_counts_a_drained_zone_as_down(sim, monkeypatch):
    monkeypatch.setattr(SimPlatform, "supervised", lambda platform, nodes: list(nodes))
    monkeypatch.setattr(SimPlatform, "stop", lambda platform, nodes: [])
    assert not run(sim, "az drain", "az-c")
    pods, obstacles = Pods(sim, monkeypatch), []
    job = pods.roll_out("job", obstacles.append)
    assert sim.go(10 * SECOND, lambda: obstacles) and "az-c is drained" in obstacles[0]
    assert not pods.terminating and not run(sim, "az undrain", "az-c")
    pods.finish(job)


def test_two_drains_at_once_leave_a_majority(sim, monkeypatch):
    waiting = pause_before("stop", sim, monkeypatch)
    paused = start(sim, "az drain", "az-a", directory=sim.operators.directory)
    assert sim.go(10 * SECOND, lambda: waiting)
    run(sim, "az drain", "az-b")
    waiting.clear()
    assert not error_of(sim, paused)


def test_drained_zone_counts_as_down_while_its_supervised_nodes_run(sim, monkeypatch):
    with monkeypatch.context() as supervisor:
        supervisor.setattr(SimPlatform, "supervised", lambda platform, nodes: list(nodes))
        supervisor.setattr(SimPlatform, "stop", lambda platform, nodes: [])
        assert not run(sim, "az drain", "az-a", directory=sim.operators.directory)
        assert "az-a is drained" in run(sim, "az drain", "az-b")
    assert unfinished(sim) == ["az-a is drained"]
    assert "az-a is drained" in run(sim, "upgrade")
    assert "az-a is drained" in run(sim, "failover", "0001-001")
    for _ in range(2):
        assert not run(sim, "failover") and sim.primary_of("0001").az != "az-a"
    assert not run(sim, "az undrain", "az-a") and not run(sim, "az drain", "az-b")


@pytest.mark.parametrize("is_same_directory", [True, False])
def test_claim_of_a_killed_upgrade_ends_in_its_directory_or_with_a_forced_undrain(
    sim, is_same_directory, monkeypatch
):
    waiting = pause_before("stop", sim, monkeypatch)
    killed = start(sim, "upgrade", directory=sim.operators.directory)
    assert sim.go(10 * SECOND, lambda: waiting)
    killed.kill()
    assert unfinished(sim) == [f"a command in operator is restarting {waiting[0]}"]
    if not is_same_directory:
        assert not run(sim, "az undrain", sim.machines[waiting[0]].az, True)
    assert not run(sim, "upgrade", directory=sim.operators.directory if is_same_directory else None)
    assert {it.engine_version for it in sim.machines_in_order} == {NEWER_VERSION} and unfinished(sim) == []


def test_upgrade_fails_while_another_directory_has_reserved_nodes(sim, monkeypatch):
    waiting = pause_before("start", sim, monkeypatch)
    start(sim, "shard add", directory=sim.operators.directory)
    assert sim.go(10 * SECOND, lambda: waiting)
    assert "shard 0002 is still being added" in run(sim, "upgrade")


def test_primary_that_chooses_its_own_successor_avoids_a_drained_zone(sim, monkeypatch):
    """A primary makes that choice when it is shut down, and for a client's FAILOVER."""
    monkeypatch.setattr(SimPlatform, "supervised", lambda platform, nodes: list(nodes))
    monkeypatch.setattr(SimPlatform, "stop", lambda platform, nodes: [])
    assert not run(sim, "az drain", "az-a")
    for _ in range(2):
        sim.go(SECOND, lambda: False)
        old = sim.primary_of("0001")
        assert old.node.transfer(None)
        assert sim.go(10 * SECOND, lambda old=old: sim.primary_of("0001") not in (None, old))
        assert sim.primary_of("0001").az != "az-a"


def test_undrain_does_not_start_a_node_that_a_killed_command_has_only_listed(sim):
    shard = sim.topology.shards[0]
    old = shard.nodes[1]
    listed = replace(old, id="0001-004", port=old.port + 50, peer_port=old.peer_port + 50, joining=True)
    topology = replace(sim.topology, shards=(replace(shard, nodes=(*shard.nodes, listed)),))
    assert not run(sim, "az undrain", old.az, directory=Directory("other", topology))
    assert listed.id not in sim.machines
