"""Runs that depend on the real turns of the data thread and the disk thread. tests/mutants/sim_data_loop.py
has the bugs that each must find."""

import random
from dataclasses import replace

import pytest

from azimuth.cluster import native
from azimuth.cluster.sim.faults import profiles
from azimuth.cluster.sim.kernel.config import SimConfig, WorkloadConfig
from azimuth.cluster.sim.simulation import Simulation

pytestmark = pytest.mark.skipif(native.core is None, reason="the native path is not built")

BASE = SimConfig(
    1, shards=1, native=True, duration_us=1_000_000, workloads=(WorkloadConfig("list", 3, 60.0, keys=1),)
)


def run(config: SimConfig):
    outcome = Simulation(config).run()
    assert outcome.violations == []
    assert outcome.acked > 20 and outcome.path == "native"
    return outcome


def test_python_learns_of_commits_later_than_the_clients():
    sim, lags = Simulation(BASE), []
    sim._boot()
    sim._begin_work()
    primary = sim.primary_of(sim.shards[0]).node
    sim.go(BASE.duration_us, lambda: lags.append(primary.current_indexes[1] - primary.raft.commit_index))
    assert max(lags) > 1 and sim.violations == []


def test_callbacks_of_file_work_see_the_progress_of_the_data_thread():
    run(replace(BASE, snapshot_bytes=2_000))


@pytest.mark.parametrize("encrypted", [False, True])
def test_batch_counts_as_durable_only_after_its_sync(encrypted):
    run(replace(BASE, encrypted=encrypted, split_percent=50.0, sync_max_us=2_000))


def test_each_stream_of_a_multiplexed_connection_gets_its_own_replies():
    config = replace(BASE, plain=True, avoids_primary=True, split_percent=50.0, leaves_no_doubt=True)
    outcome = run(replace(config, workloads=(WorkloadConfig("list", 8, 80.0, keys=1),)))
    assert outcome.marks["stream_opened"] > 2


@pytest.mark.ci
def test_no_element_is_popped_for_a_client_that_has_disconnected():
    outcome = run(replace(BASE, impatient_consumer=True, duration_us=3_000_000))
    assert outcome.marks["abandoned_pop_checked"] > 10


def test_read_shows_no_key_of_an_uncommitted_command():
    config = replace(BASE, early_reader=True, duration_us=3_000_000, sync_min_us=2_000, sync_max_us=4_000)
    assert (
        run(replace(config, workloads=(WorkloadConfig("list", 1, 10.0, keys=1),))).marks[
            "shared_write_checked"
        ]
        > 5
    )


@pytest.mark.ci
def test_leader_is_elected_after_all_followers_have_hung():
    config = profiles._hung_followers(random.Random(2), BASE)
    run(replace(config, plain=False, faults=config.faults[:1]))
