"""The request for a first start: it survives any interruption, and is used up before the shard can serve."""

import errno
from contextlib import nullcontext
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from azimuth.cluster.control.local import cluster_directory
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError, LaunchError
from azimuth.cluster.operations.bootstrap import FirstStart, why_not_formed
from azimuth.cluster.operations.first_start import advance_first_start
from azimuth.cluster.operations.init import init_cluster
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.system.config import ClusterConfig, save
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

TOPOLOGY = make_topology(shards=2)
FIRST, SECOND = TOPOLOGY.shards
WAITING, EMPTY, PREPARED, LOST, HAS_LOG = (
    BootstrapPhase[name] for name in ("WAITING", "EMPTY", "PREPARED", "LOST", "NONE")
)
PREPARE, START = ["prepare"] * 3, ["start"] * 3


def answers(*phases, shard=FIRST, cluster_id=TOPOLOGY.cluster_id, **counters):
    return {
        node.id: node_status(cluster_id=cluster_id, counters={"bootstrap_phase": phase, **counters})
        for node, phase in zip(shard.nodes, phases, strict=False)
    }


def steps(found, *, is_requested, shard=FIRST, statuses=None, records=()):
    """Return what one call of `advance_first_start` does, in order."""
    done = []
    admin = Mock(
        first_start=lambda node, incarnation, may_start: done.append("start" if may_start else "prepare"),
        statuses=lambda nodes: statuses or {},
        layouts=lambda nodes: dict.fromkeys(nodes, SimpleNamespace(records=records)),
    )
    advance_first_start(
        admin, TOPOLOGY, shard, found, is_requested=is_requested, use_up=lambda: done.append("use up")
    )
    return done


@pytest.mark.parametrize(
    ("phases", "with_request", "without_request"),
    [
        ((WAITING, WAITING), [], []),
        ((WAITING, WAITING, WAITING), PREPARE, []),
        ((EMPTY, EMPTY, WAITING), PREPARE, []),
        ((PREPARED, PREPARED, WAITING), PREPARE, PREPARE),
        ((PREPARED, PREPARED, PREPARED), ["use up", *START], START),
        ((WAITING, WAITING, LOST), ["use up"], []),
        ((HAS_LOG,), ["use up"], []),
    ],
)
def test_request_is_used_up_before_the_voters_may_start(phases, with_request, without_request):
    assert steps(answers(*phases), is_requested=True) == with_request
    assert steps(answers(*phases), is_requested=False) == without_request


def test_nodes_of_another_cluster_do_not_use_up_the_request():
    assert steps(answers(HAS_LOG, HAS_LOG, HAS_LOG, cluster_id="other"), is_requested=True) == []


def test_first_start_does_not_complete_an_interrupted_acceptance_of_a_loss():
    found = answers(WAITING, WAITING, WAITING) | answers(PREPARED, PREPARED, bootstrap_loss_accepted=1)
    assert steps(found, is_requested=False) == []
    assert why_not_formed(FIRST, found).is_loss


def test_request_for_an_added_shard_counts_only_until_the_cluster_knows_the_shard():
    added, primary = replace(SECOND, slots=()), {"0001-001": node_status(confirmed=True)}
    found = answers(WAITING, WAITING, WAITING, shard=added)
    assert steps(found, is_requested=True, shard=added) == []
    assert steps(found, is_requested=True, shard=added, statuses=primary) == PREPARE
    records = [SimpleNamespace(shard=added.id)]
    assert steps(found, is_requested=True, shard=added, statuses=primary, records=records) == ["use up"]


@pytest.mark.parametrize(
    ("record", "names_init", "names_loss"),
    [
        (FirstStart.REQUESTED, True, False),
        (FirstStart.UNRECORDED, True, True),
        (FirstStart.USED, False, True),
    ],
)
def test_status_names_the_step_for_which_the_nodes_wait(record, names_init, names_loss):
    problem = why_not_formed(FIRST, answers(WAITING, WAITING, WAITING), record)
    assert ("azimuth init" in problem.text, "volumes are mounted" in problem.text) == (names_init, names_loss)
    assert problem.is_loss == names_loss


def test_directory_holds_a_request_only_from_its_creation_until_its_use(tmp_path):
    launcher = Launcher(tmp_path / "new")
    launcher.create(ClusterConfig(TOPOLOGY))
    launcher.use_up_first_start(FIRST.id)
    assert [launcher.first_start(it.id) for it in TOPOLOGY.shards] == [FirstStart.USED, FirstStart.REQUESTED]

    save(ClusterConfig(TOPOLOGY, formed_shards=FIRST.id), tmp_path / "cluster.toml")
    copy = Launcher(tmp_path)
    assert [copy.first_start(it.id) for it in TOPOLOGY.shards] == [FirstStart.USED, FirstStart.UNRECORDED]


class EmptyNodes:
    """The nodes of the first shard, which were started without their volumes for the `start`-th time."""

    def __init__(self, start):
        self._start, self.phases = start, {node.id: WAITING for node in FIRST.nodes}

    def statuses(self, nodes):
        return {
            node: node_status(
                cluster_id=TOPOLOGY.cluster_id,
                node=node,
                shard=FIRST.id,
                serving="primary" if self.phases[node] is HAS_LOG else "booting",
                counters={"bootstrap_phase": self.phases[node], "incarnation": self._start},
            )
            for node in nodes
        }

    def layouts(self, nodes):
        return {}

    def first_start(self, node, incarnation, may_start):
        self.phases[node] = HAS_LOG if may_start else PREPARED


def run_init(directory, nodes, code=""):
    save(ClusterConfig(make_topology(shards=1)), directory / "cluster.toml")
    launcher = Launcher(directory)
    launcher.admin = lambda: nullcontext(nodes)
    return init_cluster(launcher, 60, lambda text: None, code)


def test_read_only_directory_needs_a_code_that_is_valid_for_one_start_of_the_nodes(tmp_path, monkeypatch):
    def refused_code(nodes, code=""):
        with pytest.raises(ConfigError, match="--confirm") as refusal:
            run_init(tmp_path, nodes, code)
        assert {*nodes.phases.values()} == {WAITING}
        return str(refusal.value).split()[-1]

    monkeypatch.setattr(cluster_directory.os, "access", lambda *_: False)
    code = refused_code(nodes := EmptyNodes(1))
    assert run_init(tmp_path, nodes, code) == [FIRST.id] and run_init(tmp_path, nodes) == []
    assert refused_code(EmptyNodes(2), code) == refused_code(EmptyNodes(2)) != code


def test_shard_does_not_start_if_its_record_cannot_be_written(tmp_path, monkeypatch):
    monkeypatch.setattr(cluster_directory, "mark_shared", Mock(side_effect=OSError(errno.ENOSPC, "no space")))
    with pytest.raises(LaunchError, match="no space"):
        run_init(tmp_path, nodes := EmptyNodes(1))
    assert {*nodes.phases.values()} == {PREPARED}
