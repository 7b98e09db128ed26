"""The advice for a shard without a usable log. It never gives up data of which a node has a copy."""

import pytest

from azimuth.cluster.control.local.bootstrap import _check_all_lost, why_not_formed
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.messages import BootstrapPhase
from tests.support.statuses import node_status
from tests.support.topologies import make_topology

SHARD = make_topology().shards[0]


def answers(*has_set_aside_log):
    found = {}
    for node, has_log in zip(SHARD.nodes, has_set_aside_log, strict=True):
        counters = {"bootstrap_phase": BootstrapPhase.LOST, "recovering": 1}
        if has_log is not None:
            counters["has_set_aside_log"] = has_log
        found[node.id] = node_status(counters=counters)
    return found


def test_log_that_was_set_aside_is_salvaged_and_not_given_up():
    problem = why_not_formed(SHARD, answers(0, 1, 0))
    assert problem.is_loss and "accept-loss" not in problem.text
    assert "wal.bad of 0001-002: save its data with `azimuth snapshot salvage" in problem.text
    with pytest.raises(ConfigError, match="snapshot salvage"):
        _check_all_lost(SHARD, answers(0, 1, 0))


def test_loss_may_be_accepted_once_no_node_has_a_log():
    assert "accept-loss" in why_not_formed(SHARD, answers(0, 0, 0)).text
    _check_all_lost(SHARD, answers(0, 0, 0))


def test_older_nodes_may_have_a_log_that_they_do_not_report():
    text = why_not_formed(SHARD, answers(None, None, None)).text
    assert text.index("wal.bad") < text.index("salvage") < text.index("accept-loss")
