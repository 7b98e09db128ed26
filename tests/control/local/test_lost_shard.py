"""The advice for a shard without a usable log. It never gives up data of which a node has a copy."""

from dataclasses import replace
from unittest.mock import Mock

import pytest

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations import accept_loss
from azimuth.cluster.operations.bootstrap import check_all_lost, why_not_formed
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.routing.members import members_of
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

SHARD = make_topology().shards[0]


def answers(*has_set_aside_log):
    found = {}
    for node, has_log in zip(SHARD.nodes, has_set_aside_log, strict=True):
        counters = {"bootstrap_phase": BootstrapPhase.LOST, "recovering": 1, "has_set_aside_log": has_log}
        found[node.id] = node_status(counters=counters)
    return found


def test_log_that_was_set_aside_is_salvaged_and_not_given_up():
    problem = why_not_formed(SHARD, answers(0, 1, 0))
    assert problem.is_loss and "accept-loss" not in problem.text
    assert "wal.bad of 0001-002: save its data with `azimuth snapshot salvage" in problem.text
    with pytest.raises(ConfigError, match="snapshot salvage"):
        check_all_lost(SHARD, answers(0, 1, 0))


def test_loss_may_be_accepted_once_no_node_has_a_log():
    assert "accept-loss" in why_not_formed(SHARD, answers(0, 0, 0)).text
    check_all_lost(SHARD, answers(0, 0, 0))


@pytest.mark.parametrize(
    ("other", "known", "message"),
    [
        (None, 2, "a primary of shard 0002"),
        ({"incarnation": 1, "access_version": 2}, 2, "to learn the users"),
        ({"incarnation": 1}, 1, "to learn the users, the shards"),
    ],
)
def test_loss_is_not_accepted_until_the_other_shard_can_give_its_state(
    monkeypatch, tmp_path, other, known, message
):
    monkeypatch.setattr(accept_loss, "ELECTION_TIMEOUT_S", 0)
    topology, voters = make_topology(shards=2), [node.id for node in SHARD.nodes]
    counters = {"bootstrap_phase": BootstrapPhase.LOST, "incarnation": 1, "shards_known": known}
    found = {node: node_status(voters=voters, counters=counters) for node in voters}
    if other is not None:
        found["0002-001"] = node_status(shard="0002", serving="primary", confirmed=True, counters=other)
    admin = Mock(["statuses"], statuses=lambda nodes: {node: found[node] for node in nodes if node in found})
    launcher = Mock(directory=tmp_path, topology=topology, clock=SleepClock())
    with pytest.raises(ConfigError, match=message):
        accept_loss._Acceptance(launcher, admin, topology.shards, topology.shards[0], print).run()


@pytest.mark.parametrize("has_primary", [True, False])
def test_shard_that_no_node_knows_is_ignored_only_if_a_primary_answers(has_primary):
    *known, added = make_topology(shards=3).shards
    admin = Mock(
        statuses=lambda nodes: {"0002-001": node_status(node="0002-001", confirmed=has_primary)},
        layouts=lambda nodes: {"0002-001": Mock(members=[members_of(it.nodes).encode() for it in known])},
    )
    ignored = accept_loss._shards_never_added(admin, (*known, replace(added, slots=())))
    assert ignored == ({"0003"} if has_primary else set())
