"""Salvage of a real cluster in which one shard has lost two of its three disks."""

import json
import shutil

import pytest

from azimuth.cluster.backups.commands.catalog import load_set
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.backups.commands.snapshot_profile import open_profile
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.operations.platform import ShardLost
from azimuth.cluster.shard.routing.slots import key_slot, ranges_of
from azimuth.cluster.slot_moves.operations.move_slots import move_slots
from tests.support.programs import azimuth, run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
KEYS = [f"key:{number}" for number in range(300)]


@pytest.fixture
def clusters(tmp_path):
    made = [RunningCluster(Launcher(tmp_path / name)) for name in ("old", "new")]
    yield made
    for cluster in made:
        cluster.close()


@pytest.mark.feature("operate/lost-shard")
def test_surviving_copy_and_serving_shard_become_a_new_cluster(clusters, tmp_path):
    old, new = clusters
    launcher, provider = old.launcher, f"file:{tmp_path / 'master.keys'}"

    def snapshot(*words, directory=launcher.directory, error=""):
        done = run_azimuth(directory, "snapshot", *map(str, words), "--json")
        assert bool(done.returncode) == bool(error) and error in done.stderr, done.stderr
        return error or json.loads(done.stdout)

    old.up(shards=2, encrypt=provider)
    with old.client() as client:
        for key in KEYS:
            old.try_until_acked(client, "SET", key, "before the snapshot")
        old.admin.snapshot("0002-002", lambda reply: None)
        moved = [slot for key in KEYS if (slot := key_slot(key.encode())) < 300]
        move_slots(launcher, old.admin, ranges_of(moved), "0002")
        for key in KEYS:
            old.try_until_acked(client, "SET", key, key)
    azimuth(old, "acl", "apply", "open-access")
    azimuth(old, "user", "create", "app", "--password-file", "-", stdin="0123456789abcdef")
    azimuth(old, "parameters", "set", "timeout", "500")
    old.wait_caught_up()
    snapshot("salvage", "early", error="nothing is lost")
    snapshot("salvage", "early", "--from", "0002-002", error="in use by a running node")

    lost = ["0002-001", "0002-003"]
    launcher.kill(lost)
    for node in lost:
        shutil.rmtree(launcher.node_directory(node))
    launcher.start(lost)
    wait_until(lambda: "`azimuth snapshot salvage" in old.overview()["reason"], "status points to salvage")
    with pytest.raises(ShardLost, match="azimuth snapshot salvage"):  # the error of `azimuth up`
        launcher.wait_serving(None, 3600)  # it must not wait for the timeout
    done = snapshot("salvage", "rescued")
    assert [(it["shard"], it["node"]) for it in done["shards"]] == [("0001", None), ("0002", "0002-002")]
    assert done["encrypted"] and sum(it["keys"] for it in done["shards"]) == len(KEYS)

    launcher.kill(launcher.node_ids())
    shutil.move(launcher.node_directory("0002-002"), tmp_path / "disk")
    snapshot("salvage", "offline", error="shard 0002 has no primary, and no surviving data")
    assert snapshot("salvage", "half", "--partial")["missing_shards"] == ["0002"]
    done = snapshot("salvage", "offline", "--from", tmp_path / "disk")
    assert all(it["salvaged"] for it in done["shards"])
    assert sum(it["keys"] for it in snapshot("verify", "offline")["shards"]) == len(KEYS)

    profile = open_profile(load_set(open_repository(str(launcher.directory / "snapshots")), "offline"))
    assert list(profile.access.users) == ["app"] and profile.settings["parameters.timeout"] == "500"

    new.up(shards=1, replicas=0, encrypt=provider)
    store = launcher.directory / "snapshots"
    snapshot("restore", "rescued", "--store", store, directory=new.launcher.directory)
    with new.client() as client:
        assert [client.get(key) for key in KEYS] == KEYS
