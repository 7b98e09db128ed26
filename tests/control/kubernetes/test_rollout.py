"""The choice of the next pod to replace, for every state that a shard's pods can be in."""

import itertools
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import pytest

from azimuth.cluster.control.kubernetes import rollout
from azimuth.cluster.control.kubernetes.rollout import Member, Rollout, describe_member
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.operations import drain
from azimuth.cluster.operations.rolling_restart import choose_next
from tests.control.kubernetes.fakes import make_release
from tests.support.sleep_clock import SleepClock
from tests.support.statuses import node_status

FIRST, SECOND = (shard.nodes for shard in make_release(shards=2).new_topology("id").shards)
STATES = {
    "old": {"is_outdated": True, "is_running": True},
    "old primary": {"is_outdated": True, "is_running": True, "is_primary": True},
    "old unready": {"is_outdated": True, "is_running": True, "problem": "loading"},
    "old crashed": {"is_outdated": True, "problem": "CrashLoopBackOff"},
    "new": {"is_running": True},
    "new unready": {"is_running": True, "problem": "loading"},
    "missing": {"problem": "the pod does not exist"},
}


def shard(nodes, *states: str) -> list[Member]:
    return [Member(node, **STATES[state]) for node, state in zip(nodes, states, strict=True)]


def test_running_pod_is_chosen_only_while_the_others_of_its_shard_are_ready() -> None:
    for states in itertools.product(STATES, repeat=3):
        members = shard(FIRST, *states)
        chosen = choose_next([members])
        allowed = [
            it
            for it in members
            if it.is_outdated
            and not (it.is_running and any(other.problem for other in members if other != it))
        ]
        assert chosen in allowed if allowed else chosen is None, states


def test_primary_is_replaced_last() -> None:
    assert choose_next([shard(FIRST, "old primary", "new", "old")]).node == FIRST[2]


def test_shard_that_is_not_ready_stops_the_rollout_but_not_a_repair() -> None:
    stuck = shard(FIRST, "new unready", "new", "new")
    assert choose_next([stuck, shard(SECOND, "old", "old", "old")]) is None
    assert choose_next([stuck, shard(SECOND, "new", "old crashed", "new")]).node == SECOND[1]


def observed(metadata=None, status=None, generation=2, **answer) -> Member:
    pod = {
        "metadata": {"uid": "u", "labels": {"controller-revision-hash": "old"}, **(metadata or {})},
        "status": {
            "conditions": [{"type": "Ready", "status": "True"}],
            "containerStatuses": [{"name": "node", "state": {"running": {}}}],
            **(status or {}),
        },
    }
    statefulset = {
        "metadata": {"generation": generation},
        "status": {"observedGeneration": 2, "updateRevision": "new"},
    }
    reply = node_status(**{"serving": "replica", "leader": "0001-002", **answer})
    return describe_member(FIRST[0], pod, statefulset, reply)


@pytest.mark.parametrize(
    ("change", "is_outdated"),
    [
        ({"counters": {"recovering": 1}}, True),
        ({"leader": ""}, True),
        ({"serving": "rebuilding"}, True),
        ({"status": {"conditions": [{"type": "Ready", "status": "False"}]}}, True),
        ({"metadata": {"deletionTimestamp": "2030-01-01T00:00:00Z"}}, False),
        ({"generation": 3}, False),
    ],
    ids=str,
)
def test_member_is_ready_only_if_both_kubernetes_and_the_node_report_that(change, is_outdated) -> None:
    assert observed() == replace(shard(FIRST, "old", "new", "new")[0], uid="u")
    member = observed(**change)
    assert member.problem and member.is_outdated == is_outdated


def test_node_that_answers_counts_as_running_although_its_pod_status_is_stale() -> None:
    assert observed(status={"containerStatuses": []}).is_running


@pytest.mark.parametrize("failure", [None, "refusal", "another member dies"])
def test_primary_is_evicted_only_after_a_failover_that_leaves_a_majority(monkeypatch, failure) -> None:
    topology, api, clock = make_release(shards=1).new_topology("id"), Mock(), SleepClock()
    answers = {
        node.id: node_status(cluster_id="id", node=node.id, shard=node.shard, serving=serving)
        for node, serving in zip(FIRST, ["primary", "replica", "replica"], strict=True)
    }
    admin = Mock(clock=clock, statuses=lambda nodes: {it: answers[it] for it in nodes if it in answers})
    launcher = Mock(topology=topology, clock=clock, node_ids=answers.keys, admin=lambda: nullcontext(admin))
    monkeypatch.setattr(drain, "fail_over", api.fail_over)
    monkeypatch.setattr(rollout, "take_claim", lambda launcher, admin, claim: [claim.node])
    monkeypatch.setattr(rollout, "release_claims", api.release)
    api.fail_over.side_effect = {
        "refusal": LaunchError("it could not hand over"),
        "another member dies": lambda *_, **__: answers.pop(FIRST[2].id),
    }.get(failure)
    obstacle = Rollout(api, launcher, "", Mock())._evict(shard(FIRST, "old primary", "new", "new")[0])
    assert [call[0] for call in api.method_calls] == ["fail_over", "release" if failure else "evict"]
    assert bool(obstacle) == bool(failure)
