"""Backups and standbys together with resharding, flushes, failovers and upgrades, on real nodes."""

import re
import shutil
import subprocess
from contextlib import ExitStack, closing
from pathlib import Path

import pytest

from azimuth.cluster.backups.commands.restore import shard_link
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.node.psync.replication_id import OTHER_HISTORY
from tests.backups.real_clusters import refusal, snapshot_json
from tests.e2e.copies import flushes, links, url_of
from tests.e2e.point_in_time import pass_a_second, restored
from tests.support.programs import AZIMUTH, azimuth, azimuth_json, run_azimuth
from tests.support.releases import previous_release
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

GROUPS = [[f"{{{tag}}}{number}" for number in range(50)] for tag in range(100)]
KEYS = sum(map(len, GROUPS))
SMALL = {"replicas": 1, "election_timeout_ms": (600, 1200)}


def fill(cluster, value):
    with cluster.client() as client:
        for keys in GROUPS:
            cluster.try_until_acked(client, "MSET", *(word for key in keys for word in (key, value)))


def assert_holds(cluster, value):
    with cluster.client() as client:
        assert {it for keys in GROUPS for it in cluster.try_until_acked(client, "MGET", *keys)} == {value}


def state_of(standby):
    return azimuth_json(standby, "replication", "status")["state"]


def test_standby_of_a_resharded_source_takes_over_and_hands_back(make_cluster):
    first, second = make_cluster(shards=2, **SMALL), make_cluster(shards=1, **SMALL)
    fill(first, "before")
    azimuth(second, "replication", "start", url_of(first), "--wait")
    azimuth(first, "slots", "move", "0-500", "--to", "0002")
    wait_until(lambda: state_of(second) == "stopped", "the standby stops")
    assert_holds(second, "before")
    fill(first, "resharded")
    assert "has stopped" in run_azimuth(second, "replication", "promote", "--pause-source").stderr

    azimuth(second, "replication", "cancel", "--discard")
    azimuth(second, "replication", "start", url_of(first), "--wait")
    assert azimuth_json(second, "replication", "promote", "--pause-source")["verified"]
    assert_holds(second, "resharded")
    fill(second, "switched")

    azimuth(first, "parameters", "set", "min-replicas-to-write", "0")
    for shard in ("0001", "0002"):
        with first.node_client(first.primary(shard)) as client:
            client.client_unpause()
            client.flushall()
    azimuth(first, "replication", "start", url_of(second), "--wait")
    assert azimuth_json(first, "replication", "promote", "--pause-source")["verified"]
    assert_holds(first, "switched")
    fill(first, "back")


def test_salvage_during_a_slot_move_has_every_key_once(make_cluster, short_path):
    old = make_cluster(shards=2, **SMALL)
    launcher = old.launcher
    fill(old, "saved")
    old.wait_caught_up()
    survivors = [old.primary(shard) for shard in ("0001", "0002")]

    def is_receiving():
        with old.node_client(survivors[1]) as client:
            return "cmdstat_restore" in client.info("commandstats")

    words = ["slots", "move", "0-8000", "--to", "0002", "--dir", launcher.directory]
    with subprocess.Popen([*AZIMUTH, *words]) as moving:
        try:
            wait_until(is_receiving, "the first keys arrive")
            launcher.kill(launcher.node_ids())
        finally:
            moving.kill()
    assert moving.returncode, "the move was interrupted"
    for node in set(launcher.node_ids()) - set(survivors):
        shutil.rmtree(launcher.node_directory(node))
    assert sum(it["keys"] for it in azimuth_json(old, "snapshot", "salvage", "it")["shards"]) == KEYS
    new = make_cluster(shards=1, **SMALL)
    azimuth(new, "snapshot", "restore", "it", "--store", launcher.directory / "snapshots")
    assert_holds(new, "saved")


def test_restore_point_of_a_flushall_has_all_keys(make_cluster, short_path):
    store = short_path / "store"
    old = make_cluster(shards=2, archive_days=1, store=str(store), **SMALL)
    fill(old, "saved")
    pass_a_second()
    with old.client() as client:
        client.flushall()
    point = min(re.search(r"point before it is (\S+Z)", it.message)[1] for it in flushes(old, 2))
    old.kill_az(old.az_of(old.primary()))
    fill(old, "after")
    azimuth(old, "down")
    with restored(short_path / "new", store, point, "--shards", "1", "--replicas", "0") as new:
        assert_holds(new, "saved")


def writes_to_node(connection, commands):
    """Return whether `commands` are a batch for a node. Modules that are imported late also get the patched
    `ask_raw`, and call it for temporary engines."""
    return "port" in connection.get_connection_kwargs() and bool(commands) and commands[0][0] == b"MSETNX"


def test_key_by_key_restore_continues_after_a_failover_inside_a_batch(make_cluster, monkeypatch):
    cluster, killed, ask_raw = make_cluster(shards=1, **SMALL), [], shard_link.ask_raw
    fill(cluster, "saved")
    azimuth(cluster, "snapshot", "create", "it")
    with cluster.client() as client:
        client.flushall()

    def kill_after_some_writes(connection, commands):
        if (
            writes_to_node(connection, commands)
            and not killed
            and ask_raw(connection, commands[:3]) == [1, 1, 1]
        ):
            killed.append(cluster.primary())
            cluster.launcher.kill(killed)
        return ask_raw(connection, commands)

    monkeypatch.setattr(shard_link, "ask_raw", kill_after_some_writes)
    assert snapshot_json("restore", "it", "--dir", cluster.launcher.directory)["keys"] == KEYS and killed
    assert_holds(cluster, "saved")


def test_import_by_a_restricted_user_repeats_only_the_writes_that_a_failover_has_lost(
    make_cluster, short_path, monkeypatch
):
    cluster, sent, ask_raw = make_cluster(shards=1, **SMALL), [], shard_link.ask_raw
    fill(cluster, "saved")
    azimuth(cluster, "snapshot", "create", "it")
    azimuth(cluster, "snapshot", "export", "it", "--to", short_path / "files")
    with cluster.client() as client:
        client.flushall()
    (password := short_path / "password").write_text("a-long-enough-password")
    azimuth(cluster, "user", "create", "app", "--access", "~* +@all -@dangerous", "--password-file", password)

    def delete_written_keys_and_kill(connection, commands):
        if writes_to_node(connection, commands):
            sent.append([words for words in commands if words[0] == b"MSETNX"])
            if len(sent) == 1:
                assert ask_raw(connection, [commands[0], (b"DEL", *commands[0][1::2])])[0] == 1
                cluster.launcher.kill([cluster.primary()])
        return ask_raw(connection, commands)

    monkeypatch.setattr(shard_link, "ask_raw", delete_written_keys_and_kill)
    options = ["--dir", cluster.launcher.directory, "--user", "app", "--password-file", password]
    assert "is not there" in refusal("import", *(short_path / "files").glob("*.rdb"), *options)
    assert sent[1] == sent[0][1:]


@pytest.fixture(scope="module")
def run_old(tmp_path_factory):
    """Return a function that runs a command of the previous release for a cluster."""
    release = previous_release(tmp_path_factory.mktemp("release"))

    def run(cluster, *words):
        if words[0] == "up":
            words += ("--shards", 1, "--replicas", 1, "--election-timeout-ms", "600,1200")
            words += ("--port", free_base_port(1, 2, DEFAULT_AZS))
        subprocess.run([*release, *map(str, words), "--dir", cluster.launcher.directory], check=True)

    return run


@pytest.fixture
def clusters(short_path):
    """Yield three clusters that have not been created."""
    with ExitStack() as stack:
        yield [stack.enter_context(closing(RunningCluster(Launcher(short_path / it)))) for it in "abc"]


def upgrade_and_write(cluster):
    azimuth(cluster, "upgrade")
    fill(cluster, "new")


def start_without_volumes(cluster, emptied):
    cluster.launcher.kill(cluster.launcher.node_ids())
    emptied.launcher.directory.mkdir(0o700)
    shutil.copy(cluster.launcher.config_path, emptied.launcher.directory)
    emptied.again()


def test_followers_keep_their_data_when_the_source_is_upgraded_and_then_emptied(run_old, clusters):
    source, standby, emptied = clusters
    run_old(source, "up")
    run_old(standby, "up")
    fill(source, "old")
    run_old(standby, "replication", "start", url_of(source), "--wait")
    followed, last_key = source.primary(), GROUPS[-1][-1].encode()
    with stock_engine(valkey_binary()) as engine, engine.connect() as replica:
        replica.call(b"REPLICAOF", *(str(it).encode() for it in source.address(followed)))
        wait_until(lambda: replica.call(b"GET", last_key) == b"old", "the replica has its copy")
        upgrade_and_write(source)
        wait_until(lambda: replica.call(b"GET", last_key) == b"new", "the replica continues")
        with standby.client() as client:
            wait_until(lambda: client.get(last_key) == "new", "the standby continues")
        with source.node_client(followed) as client:
            assert client.info()["sync_full"] == 0
        assert [link["copies"] for link in links(standby)] == [1]

        start_without_volumes(source, emptied)
        log = Path(replica.call(b"CONFIG", b"GET", b"dir")[1].decode(), "log")
        wait_until(lambda: OTHER_HISTORY in log.read_text(encoding="utf-8"), "the replica is refused")
        assert replica.call(b"DBSIZE") == KEYS
    wait_until(lambda: state_of(standby) == "stopped", "the old standby stops")
    assert OTHER_HISTORY in azimuth_json(standby, "replication", "status")["reason"]
    assert_holds(standby, "new")


def test_snapshot_and_archive_from_before_an_upgrade_are_verified_and_continued(
    run_old, clusters, short_path
):
    cluster, store = clusters[0], short_path / "store"
    run_old(cluster, "up", "--archive-days", 1, "--store", store)
    fill(cluster, "old")
    before = pass_a_second()
    run_old(cluster, "snapshot", "create", "old")
    upgrade_and_write(cluster)
    digests = []
    for backup in (["old"], ["--to-time", before], ["--to-time", pass_a_second()]):
        (shard,) = snapshot_json("verify", *backup, "--dir", cluster.launcher.directory)["shards"]
        assert shard["keys"] == KEYS
        digests.append(shard["digest"])
    assert digests[0] == digests[1] != digests[2]
    assert len([*store.glob("archive.*/0001/*")]) == 1
    snapshot_json("schedule", "--archive-days", 0, "--dir", cluster.launcher.directory)
    assert "is turned off" in refusal("verify", "--to-time", "latest", "--dir", cluster.launcher.directory)
