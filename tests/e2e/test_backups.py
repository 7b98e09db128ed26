"""Snapshots and the log archive with real nodes: restores, lost disks, and a store that fails."""

import json
import os
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest
import redis

from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.commands.times import parse_time, time_text
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from tests.support import modules
from tests.support.object_store import object_store  # noqa: F401
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@contextmanager
def restored(directory: Path, *words: object) -> Iterator[tuple[RunningCluster, dict]]:
    with closing(RunningCluster(Launcher(directory))) as cluster:
        port = free_base_port(1, 2, DEFAULT_AZS)
        yield cluster, json.loads(azimuth(directory, "snapshot", "restore", *words, "--port", port, "--json"))


def fill(cluster: RunningCluster) -> None:
    with cluster.client() as client:
        for number in range(20):
            cluster.try_until_acked(client, "SET", f"key{number}", str(number))


@pytest.mark.feature("operate/snapshots")
def test_a_snapshot_is_verified_and_restored_and_the_new_cluster_uses_its_store(
    make_cluster, short_path
) -> None:
    old, store = make_cluster(shards=1), short_path / "store"
    fill(old)
    azimuth(old.launcher.directory, "snapshot", "create", "saved", "--store", store)
    assert "20 keys" in azimuth(old.launcher.directory, "snapshot", "verify", "saved", "--store", store)
    with restored(short_path / "new", "saved", "--store", store, "--retention-days", 7) as (new, result):
        assert (result["keys"], result["backup_store"]) == (20, str(store))
        with new.client() as client:
            assert client.get("key7") == "7"


@pytest.mark.feature("operate/point-in-time")
def test_the_end_of_the_archive_is_rehearsed_and_restored_after_the_cluster_is_gone(
    make_cluster, short_path
) -> None:
    store = short_path / "store"
    old = make_cluster(shards=1, archive_days=1, store=str(store))
    fill(old)
    azimuth(old.launcher.directory, "down", "--wipe")
    latest = ("--to-time", "latest", "--store", store)
    before_s = time.time()
    rehearsal = json.loads(azimuth(short_path / "none", "snapshot", "verify", *latest, "--json"))
    end_s = parse_time(rehearsal["time"]) / 1000
    assert int(before_s - end_s) <= rehearsal["latest_age_s"] <= time.time() - end_s
    assert (rehearsal["ok"], rehearsal["shards"][0]["keys"]) == (True, 20)
    with restored(short_path / "new", *latest) as (new, result), new.client() as client:
        assert (result["time"], client.dbsize(), client.get("key7")) == (rehearsal["time"], 20, "7")


@pytest.mark.nightly
def test_a_shard_that_starts_empty_beside_its_archive_has_lost_its_disks(make_cluster, short_path) -> None:
    store, directory = short_path / "store", short_path / "again"
    old = make_cluster(shards=1, archive_days=1, store=str(store))
    fill(old)
    azimuth(old.launcher.directory, "down")
    directory.mkdir(0o700)
    shutil.copy(old.launcher.config_path, directory)
    with closing(RunningCluster(Launcher(directory))) as cluster:
        assert "lost all its disks" in run_azimuth(directory, "up").stderr
        azimuth(directory, "init")  # by mistake

        def has_loss() -> bool:
            return "the log archive has its data until" in cluster.overview()["reason"]

        wait_until(has_loss, "status reports the loss")
        assert "Shard 0001 lost all its disks" in azimuth(directory, "events")
        azimuth(directory, "failover", "0001")
        wait_until(has_loss, "the next primary reports the loss")
        wait_until(lambda: "lost all disks after" in azimuth(directory, "snapshot", "list"), "it is listed")
        latest = ("snapshot", "restore", "--to-time", "latest", "--store", str(store))
        asked = run_azimuth(short_path / "new", *latest)
        assert asked.returncode != 0
        assert "before shard 0001 lost or changed its disks: 20 keys" in asked.stderr
        assert "20 keys" in azimuth(directory, *latest)
        azimuth(directory, "shard", "accept-loss", "0001")
        wait_until(lambda: cluster.overview()["verdict"] == "ok", "the loss is accepted")
        azimuth(directory, "down")

    old.again()  # the original volumes are back, which is no further loss
    azimuth(old.launcher.directory, "down")
    assert "lost all its disks" not in azimuth(old.launcher.directory, "events")
    assert "20 keys" in azimuth(old.launcher.directory, "snapshot", "verify", "--to-time", "latest")


def await_idle_shard(cluster: RunningCluster, store: Path) -> None:
    def is_deferred() -> bool:
        catalog = Catalog(RepositoryStore(open_repository(str(store))), cluster.launcher.topology.cluster_id)
        headers = [catalog.tail_header(each) for each in catalog.shards.get("0001", [])[-1:]]
        return any(each and each.idle_until_ms > 1000 * (time.time() + 15) for each in headers)

    wait_until(is_deferred, "the shard defers its next segment")


@pytest.mark.nightly
def test_a_time_that_an_idle_shard_has_not_confirmed_is_incomplete_and_the_mark_is_inherited(
    make_cluster, short_path
) -> None:
    store, away = short_path / "store", short_path / "away"
    old = make_cluster(shards=1, archive_days=1, store=str(store), encrypt=f"file:{short_path / 'keys'}")
    directory = old.launcher.directory
    fill(old)
    await_idle_shard(old, store)
    now = time_text(int(time.time() * 1000))
    assert (
        json.loads(azimuth(directory, "snapshot", "verify", "--to-time", now, "--json"))["idle_shards"] == []
    )

    await_idle_shard(old, store)
    store.rename(away)
    store.touch()
    with old.client() as client:
        old.try_until_acked(client, "SET", "unarchived", "1")
    later = ("--to-time", time_text(int(time.time() * 1000) + 1), "--store", store)
    for zone in old.launcher.topology.azs:
        azimuth(directory, "az", "kill", zone)
    store.unlink()
    away.rename(store)
    refused = run_azimuth(directory, "snapshot", "verify", *map(str, later))
    assert (refused.returncode, "later writes may be missing" in refused.stderr) == (1, True), refused.stderr

    def assert_marked(cluster: RunningCluster, name: str) -> None:
        wait_until(lambda: "restored from a backup" in str(cluster.overview()), "status shows the mark")
        azimuth(cluster.launcher.directory, "snapshot", "create", name, "--store", away)
        verified = run_azimuth(cluster.launcher.directory, "snapshot", "verify", name, "--store", str(away))
        assert "has incomplete data" in verified.stderr

    with restored(short_path / "new", *later, "--allow-incomplete", "--archive-days", 1) as (new, result):
        assert result["keys"] == 20
        assert_marked(new, "first")
        azimuth(short_path / "new", "down")
        verified = run_azimuth(short_path / "new", "snapshot", "verify", "--to-time", "latest")
        assert "has incomplete data" in verified.stderr
    running = make_cluster(shards=1)
    azimuth(running.launcher.directory, "snapshot", "restore", "first", "--store", away, "--allow-incomplete")
    assert_marked(running, "second")
    azimuth(running.launcher.directory, "replication", "cancel", "--accept-incomplete")
    wait_until(lambda: "incomplete" not in str(running.overview()), "the data are accepted")


@pytest.mark.nightly
def test_an_outage_of_the_store_is_reported_and_ends_without_a_restart(
    object_store,  # noqa: F811
    make_cluster,
    short_path,
) -> None:
    object_store.is_down, object_store.latency_s = True, 0.025
    cluster = make_cluster(shards=1, archive_days=1, store=object_store.url)
    fill(cluster)
    wait_until(lambda: "cannot archive the log" in cluster.overview()["reason"], "status shows the failure")
    object_store.is_down, object_store.throttled = False, 4
    wait_until(lambda: cluster.overview()["verdict"] == "ok", "the archive continues")
    assert "is archived again" in azimuth(cluster.launcher.directory, "events")
    azimuth(cluster.launcher.directory, "down")
    assert "20 keys" in azimuth(cluster.launcher.directory, "snapshot", "verify", "--to-time", "latest")


@pytest.mark.nightly
@modules.needs_modules
def test_module_values_above_the_size_of_a_command_are_restored_key_by_key(make_cluster, short_path) -> None:
    cluster, store = make_cluster(plain=True, modules=(modules.JSON,)), short_path / "store"
    directory, limit = cluster.launcher.directory, cluster.launcher.config.limits.command_bytes_max
    with redis.Redis(*cluster.address(cluster.primary())) as client:
        client.execute_command("JSON.SET", "document", "$", "[]")
        while len(client.dump("document")) <= limit:
            client.execute_command("JSON.ARRAPPEND", "document", "$", json.dumps(os.urandom(1 << 20).hex()))
        client.pexpire("document", 3_600_000)
        before = client.execute_command("JSON.GET", "document"), client.pexpiretime("document")
        azimuth(directory, "snapshot", "create", "large", "--store", store)
        client.flushall()
        azimuth(directory, "snapshot", "restore", "large", "--store", store, "--no-pause")
        assert (client.execute_command("JSON.GET", "document"), client.pexpiretime("document")) == before
        assert client.keys() == [b"document"]
    cluster.assert_replicas_agree()
