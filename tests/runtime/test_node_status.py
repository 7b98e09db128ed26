"""The typed status of nodes of this and other releases."""

from azimuth.cluster.operations.node_status import ServingState
from azimuth.cluster.raft.messages import BootstrapPhase
from azimuth.cluster.shard.replica_host import Serving
from tests.support.statuses import node_status


def test_every_state_of_a_replica_is_known():
    assert [node_status(serving=state.value).serving for state in Serving] == [it.value for it in Serving]


def test_node_of_an_older_release_lacks_features_but_is_not_waited_for():
    old = node_status(serving="replica")
    assert not (
        old.has_settings or old.can_archive or old.can_check or old.can_migrate or old.archive_enabled
    )
    assert old.users_in_engine and old.is_serving and not old.recovering
    assert {old.slots, old.native, old.bootstrap_phase, old.founder_id, old.tls_expires} == {None}


def test_counter_of_zero_differs_from_a_missing_one():
    names = ("check_keys", "archive_failures", "native", "bootstrap_phase", "founder_id", "users_in_engine")
    status = node_status(counters=dict.fromkeys(names, 0), tells_slots=True)
    assert status.can_check and status.archive_enabled and not status.users_in_engine
    assert status.native is False and status.bootstrap_phase is BootstrapPhase.NONE
    assert (status.founder_id, status.slots) == (0, ())


def test_states_of_a_newer_release_do_not_count_as_serving():
    status = node_status(serving="later", raft_role="later", counters={"bootstrap_phase": 99})
    assert status.serving is ServingState.UNKNOWN and not status.is_serving and not status.is_leader
