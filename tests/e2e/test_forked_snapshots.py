"""Tests of snapshots from a fork of the serving engine, on real nodes."""

import shlex
import subprocess
from contextlib import closing
from dataclasses import replace

import psutil
import pytest

from azimuth import __version__
from azimuth.cluster.control.local.up import DEFAULT_AZS, down, free_base_port
from azimuth.cluster.control.operations.check import check_cluster
from azimuth.cluster.system.config import save
from azimuth.cluster.system.valkey.binary import find_engine
from tests.e2e.raw import Connection
from tests.e2e.sabotage import engine_client, write_on_replica_only
from tests.e2e.small_logs import LOG_BYTES, NODES, SmallLogs
from tests.support.checked_load import CheckedLoad
from tests.support.modules import ALL, needs_modules
from tests.support.programs import azimuth_json
from tests.support.releases import previous_release
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def write_until_two_more_snapshots(cluster, nodes=NODES):
    """Write until both snapshots that each of `nodes` keeps are newer than all earlier writes."""
    for _ in range(2):
        offset = cluster.admin.statuses([primary := cluster.primary()], 20)[primary].commit_offset

        def is_covered(offset=offset):
            cluster.write(LOG_BYTES)
            return all(cluster.counters(node).get("snapshot_offset", 0) > offset for node in nodes)

        wait_until(is_covered, "every node has a newer snapshot")


def methods(cluster, node):
    return {event.get("method") for event in cluster.events(node, "snapshot_made")}


def restart_all(cluster, with_snapshots=NODES):
    cluster.launcher.kill(cluster.launcher.node_ids())
    cluster.again()
    assert all(cluster.events(node, "data_opened")[-1]["snapshot"] > 0 for node in with_snapshots)


@pytest.mark.parametrize("encrypted", [False, True])
def test_every_node_forks_under_load_and_restarts_from_its_file(tmp_path, encrypted):
    key = f"file:{tmp_path / 'master.keys'}" if encrypted else None
    with SmallLogs(tmp_path / "c", encrypt=key) as cluster:
        with CheckedLoad.to(cluster.addresses) as load:
            load.wait_for_progress()
            write_until_two_more_snapshots(cluster)
        before = cluster.digest()
        assert all("fork" in methods(cluster, node) for node in NODES)
        assert not any(cluster.events(node, "snapshot_quarantined") for node in NODES)
        restart_all(cluster)
        assert cluster.digest() == before
        load.verify()


def all_are_forking(cluster):
    return all(psutil.Process(cluster.engine_pid(node)).children() for node in NODES)


def start_endless_forks(cluster):
    """Write until every engine has a child that does not finish. Later children run normally."""

    def set_delay_per_key(delay_us):
        for node in NODES:
            with engine_client(cluster, node) as engine:
                engine.config_set("rdb-key-save-delay", delay_us)

    def have_started():
        cluster.write(LOG_BYTES)
        return all_are_forking(cluster)

    set_delay_per_key(600_000_000)
    wait_until(have_started, "every engine has a child")
    set_delay_per_key(0)


def test_flushall_during_a_fork_is_no_failure(tmp_path):
    with SmallLogs(tmp_path / "c", plain=True) as cluster:
        start_endless_forks(cluster)
        with cluster.node_client(cluster.primary()) as client:
            cluster.try_until_acked(client, "FLUSHALL")
        wait_until(lambda: all(methods(cluster, node) for node in NODES), "every node has a snapshot")
        assert not any(cluster.events(node, "snapshot_failed") for node in NODES)


def test_wait_and_promotion_do_not_wait_for_a_running_fork(tmp_path):
    with SmallLogs(tmp_path / "c") as cluster:
        old = cluster.primary()
        replicas = [node for node in NODES if node != old]
        start_endless_forks(cluster)
        with closing(Connection(cluster.address(old))) as writer:
            assert writer.call("SET", "during", "the fork") == b"OK"
            assert writer.call("WAIT", 2, 0) == 2
        for node in replicas:
            with closing(Connection(cluster.address(node))) as reader:
                assert reader.call("READONLY") == b"OK"
                assert reader.call("GET", "during") == b"the fork"
        assert all_are_forking(cluster)

        cluster.launcher.kill([old])
        new = cluster.primary(but=old)
        assert cluster.events(new, "snapshot_interrupted")
        write_until_two_more_snapshots(cluster, [new])
        assert methods(cluster, new) == {"fork"}
        restart_all(cluster, [new])
        with closing(cluster.raw_client()) as client:
            assert client.until_answered("during", "GET", "during") == b"the fork"
        cluster.assert_replicas_agree()


def test_user_snapshot_is_forked_when_the_second_engine_runs_out_of_memory(tmp_path):
    engine = tmp_path / "valkey-server"
    engine.write_text(
        "#!/bin/sh\n"
        'case "$*" in *snapshot-engine*) ulimit -d 131072;; esac\n'
        f'exec {shlex.quote(str(find_engine(None)))} "$@"\n'
    )
    engine.chmod(0o755)
    with SmallLogs(tmp_path / "c", plain=True, options={"engine": str(engine)}) as cluster:
        with cluster.node_client(cluster.primary()) as client:
            for number in range(8):
                cluster.try_until_acked(client, "SETRANGE", f"large:{number}", 16 << 20, "x")
        assert azimuth_json(cluster, "snapshot", "create", "s")["shards_without_digest"] == []
        (failure,) = [event for node in NODES for event in cluster.events(node, "snapshot_failed")]
        assert "ran out of memory" in failure["reason"]
        (shard,) = azimuth_json(cluster, "snapshot", "verify", "s")["shards"]
        assert shard["keys"] == 8 and shard["digest_compared"]


def test_user_snapshot_lacks_the_extra_key_of_a_replica_that_is_known_to_differ(tmp_path):
    with SmallLogs(tmp_path / "c") as cluster:
        cluster.write(LOG_BYTES // 2, keys=100)
        cluster.wait_caught_up()
        for node in set(NODES) - {cluster.primary()}:
            write_on_replica_only(cluster, node, "SET", "extra", "v")
        write_until_two_more_snapshots(cluster)
        (result,) = check_cluster(cluster.launcher, [], lambda text: None)
        assert result.mismatches
        azimuth_json(cluster, "snapshot", "create", "s")
        assert azimuth_json(cluster, "snapshot", "verify", "s")["shards"][0]["keys"] == 100


def test_journal_only_node_copies_a_file_from_which_the_shard_can_recover(tmp_path):
    with SmallLogs(tmp_path / "c", options={"replicas": 1}) as cluster:
        (journal,) = [node.id for node in cluster.launcher.topology.nodes if node.journal_only]
        with CheckedLoad.to(cluster.addresses) as load:
            load.wait_for_progress()
            write_until_two_more_snapshots(cluster)
        cluster.write_until_cut()
        assert cluster.events(journal, "snapshot_received")
        assert cluster.events(journal, "snapshot_made") == []
        restart_all(cluster)
        load.verify()


@needs_modules
@pytest.mark.parametrize("encrypted", [False, True])
def test_forked_file_has_the_values_of_modules_and_the_search_indexes(tmp_path, encrypted):
    key = f"file:{tmp_path / 'master.keys'}" if encrypted else None
    vector = ("VECTOR", "HNSW", 6, "TYPE", "FLOAT32", "DIM", 2, "DISTANCE_METRIC", "L2")
    with SmallLogs(tmp_path / "c", encrypt=key, plain=True, options={"modules": ALL}) as cluster:
        with cluster.node_client(cluster.primary()) as client:
            cluster.try_until_acked(client, "BF.ADD", "filter", "seen")
            client.execute_command(
                "FT.CREATE", "i", "ON", "JSON", "SCHEMA", "$.t", "AS", "t", "TAG", "$.v", "AS", "v", *vector
            )
            for number in range(50):
                client.execute_command("JSON.SET", f"doc:{number}", "$", f'{{"t":"a","v":[{number},1]}}')
        write_until_two_more_snapshots(cluster)
        assert all("fork" in methods(cluster, node) for node in NODES)
        assert not any(cluster.events(node, "snapshot_quarantined") for node in NODES)
        restart_all(cluster)
        with closing(cluster.raw_client()) as client:
            assert client.until_answered("filter", "BF.EXISTS", "filter", "seen") == 1
            assert client.until_answered("doc:7", "JSON.GET", "doc:7", "$.v") == b"[[7,1]]"
            query = ("@t:{a}=>[KNN 1 @v $q]", "PARAMS", 2, "q", bytes(8), "NOCONTENT", "DIALECT", 2)
            assert client.until_answered("doc:0", "FT.SEARCH", "i", *query) == [1, b"doc:0"]
        assert azimuth_json(cluster, "snapshot", "create", "s")["shards_without_digest"] == []
        assert azimuth_json(cluster, "snapshot", "verify", "s")["shards"][0]["digest_compared"]


@pytest.mark.nightly
@pytest.mark.parametrize("replicas", [1, 2])
def test_cluster_mixed_with_the_previous_release_takes_and_exchanges_snapshots(tmp_path, replicas):
    old = previous_release(tmp_path)
    cluster = SmallLogs(tmp_path / "c")
    launcher = cluster.launcher

    def run_old(*words):
        subprocess.run([*old, *map(str, words), "--dir", launcher.directory], check=True)

    with closing(cluster):
        run_old("up", "--shards", 1, "--replicas", replicas, "--port", free_base_port(1, 2, DEFAULT_AZS))
        down(launcher)
        save(replace(launcher.config, snapshots=cluster.settings), launcher.config_path)
        run_old("up")
        with CheckedLoad.to(cluster.addresses) as load:
            for node in NODES[:2]:
                launcher.stop([node])
                launcher.start([node])
                launcher.wait_serving([node])
                write_until_two_more_snapshots(cluster)
                assert "fork" in methods(cluster, node)
            # The last node of the old release falls behind, and must install a snapshot of this release.
            launcher.stop([NODES[2]])
            write_until_two_more_snapshots(cluster, NODES[:2])
            cluster.write(4 << 20)
            write_until_two_more_snapshots(cluster, NODES[:2])
            run_old("up")
            wait_until(lambda: bool(cluster.events(NODES[2], "began_anew")), "it installs a snapshot")
            write_until_two_more_snapshots(cluster)
            assert cluster.admin.statuses(NODES)[NODES[2]].version != __version__
            load.wait_for_progress()
        restart_all(cluster)
        load.verify()
        azimuth_json(cluster, "check")
