"""Tests that acknowledged writes survive SIGKILL, with real nodes and real Valkey."""

import os
import signal
from functools import partial

import pytest

from azimuth.cluster.types import NodeId
from tests.e2e.raw import Connection, code
from tests.support.checked_load import CheckedLoad
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = pytest.mark.e2e


@pytest.mark.quick
@pytest.mark.story
def test_two_azs_killed_one_after_the_other_lose_nothing(cluster: RunningCluster) -> None:
    """The demo covers the same with three shards (test_lifecycle.py)."""
    with CheckedLoad.to(cluster.addresses, clients=4) as load:
        load.wait_for_progress()
        for az in ("az-a", "az-b"):
            cluster.kill_az(az)
            load.wait_for_progress()
            cluster.start_az(az)
            cluster.launcher.wait_serving()
            load.wait_for_progress()
    cluster.assert_replicas_agree()
    load.verify()


def test_the_same_az_killed_twice_in_a_row_loses_nothing(cluster: RunningCluster) -> None:
    with CheckedLoad.to(cluster.addresses, clients=3) as load:
        load.wait_for_progress()
        az = cluster.az_of(cluster.primary())
        for _ in range(2):
            cluster.kill_az(az)
            cluster.start_az(az)
            load.wait_for_progress()
    cluster.assert_replicas_agree()
    load.verify()


@pytest.mark.quick
@pytest.mark.story
def test_everything_killed_at_once_comes_back_with_every_acknowledged_write(cluster: RunningCluster) -> None:
    with CheckedLoad.to(cluster.addresses, clients=3) as load:
        load.wait_for_progress()
        cluster.launcher.kill(cluster.launcher.node_ids())
    cluster.again()
    load.verify()
    cluster.assert_replicas_agree()


@pytest.mark.story
def test_a_paused_primary_that_wakes_serves_neither_stale_reads_nor_acks(cluster: RunningCluster) -> None:
    old = cluster.primary()
    first = Connection(cluster.address(old))
    assert first.call("SET", "k", "old") == b"OK"
    cluster.launcher.pause([old])
    new = cluster.primary(but=old)
    second = Connection(cluster.address(new))
    assert second.call("SET", "k", "new") == b"OK"
    first.send("GET", "k")
    first.send("SET", "k", "never acknowledged by the old primary")
    cluster.launcher.resume([old])
    read, written = first.read(), first.read()
    assert code(read) in ("TRYAGAIN", "MOVED", "CLUSTERDOWN"), read
    assert code(written) in ("INDOUBT", "MOVED", "CLUSTERDOWN"), written
    value = cluster.raw_client().until_answered("k", "GET", "k")
    assert value == b"new"
    cluster.assert_replicas_agree()


@pytest.mark.story
def test_an_isolated_primary_acknowledges_nothing(cluster: RunningCluster) -> None:
    old = cluster.primary()
    connection = Connection(cluster.address(old), timeout_s=DEADLINE_S)
    assert connection.call("SET", "k", "old") == b"OK"
    cluster.launcher.isolate(cluster.az_of(old), True)
    connection.send("SET", "k", "lost")
    new = cluster.primary(but=old)
    assert code(connection.read()) in ("INDOUBT", "CLUSTERDOWN", "MOVED")
    assert Connection(cluster.address(new)).call("GET", "k") == b"old"
    cluster.launcher.isolate(cluster.az_of(old), False)
    cluster.assert_replicas_agree()


def test_killed_engine_is_restarted_without_losing_data(cluster: RunningCluster) -> None:
    client = cluster.raw_client()
    assert client.call("k", "SET", "k", "v") == b"OK"
    for _ in range(2):
        primary = cluster.primary()
        engine = cluster.engine_pid(primary)
        assert engine > 0
        os.kill(engine, signal.SIGKILL)
        assert client.until_answered("k", "GET", "k") == b"v"
        wait_until(partial(other_engine, cluster, primary, engine), "the engine is back")
    cluster.assert_replicas_agree()


def test_engine_dies_when_its_node_is_killed(cluster: RunningCluster) -> None:
    primary = cluster.primary()
    engine = cluster.engine_pid(primary)
    os.kill(cluster.launcher.running()[primary].pid, signal.SIGKILL)
    wait_until(lambda: not _exists(engine), "the engine died with its node")
    assert cluster.primary(but=primary) != primary


@pytest.mark.feature("use/errors")
def test_planned_failover_leaves_no_client_in_doubt(cluster: RunningCluster) -> None:
    with CheckedLoad.to(cluster.addresses, clients=3) as load:
        load.wait_for_progress()
        primary = cluster.primary()
        reply = cluster.admin.transfer(primary)
        assert reply.accepted, reply.reason
        assert cluster.primary(but=primary) != primary
        load.wait_for_progress()
    assert not load.in_doubt, load.errors
    load.verify()


def other_engine(cluster: RunningCluster, node: NodeId, engine: int) -> bool:
    return cluster.engine_pid(node) not in (0, engine)


def _exists(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    with open(f"/proc/{pid}/stat", encoding="utf-8") as stat:
        return stat.read().rsplit(")", 1)[1].split()[0] != "Z"
