"""The typed status of nodes of this and other releases."""

from azimuth.cluster.operations.node_status import ServingState
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.replica_host import Serving
from tests.support.statuses import node_status


def test_every_state_of_a_replica_is_known():
    assert [node_status(serving=state.value).serving for state in Serving] == [it.value for it in Serving]


def test_node_of_an_asynchronous_cluster_lacks_counters_but_is_not_waited_for():
    it = node_status(serving="replica")
    assert it.users_in_engine and it.is_serving and not it.recovering and not it.archive_enabled
    assert {it.slots, it.native, it.bootstrap_phase, it.tls_expires} == {None}


def test_counter_of_zero_differs_from_a_missing_one():
    names = ("archive_failures", "native", "bootstrap_phase", "users_in_engine")
    status = node_status(counters=dict.fromkeys(names, 0), members=b"any")
    assert status.archive_enabled and not status.users_in_engine
    assert status.native is False and status.bootstrap_phase is BootstrapPhase.NONE
    assert status.slots == ()


def test_states_of_a_newer_release_do_not_count_as_serving():
    status = node_status(serving="later", raft_role="later", counters={"bootstrap_phase": 99})
    assert status.serving is ServingState.UNKNOWN and not status.is_serving and not status.is_leader
