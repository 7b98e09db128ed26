"""Today's code opens the clusters that record.py has stored, by the documented steps: stop, install, start.

A cluster is named after the release that wrote and stopped it. One named `A-to-B` was stopped in the middle
of an upgrade: its first shard ran B, and its second shard had a primary of B and two members of A.
"""

import json
import tarfile
import tomllib
from contextlib import closing

import pytest
import redis
import tomli_w

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.backups.real_clusters import snapshot_json
from tests.stored.contents import (
    ADMIN,
    CLUSTER,
    CLUSTERS,
    MASTER_KEYS,
    PASSWORDS,
    SNAPSHOT,
    read_contents,
)
from tests.support.programs import azimuth, azimuth_json
from tests.support.releases import PREVIOUS_VERSION
from tests.support.running_cluster import NO_RETRY, RunningCluster

NAMES = sorted(path.stem for path in CLUSTERS.glob("*.json"))


def test_previous_release_is_stored():
    assert PREVIOUS_VERSION in NAMES, "record it with tests/stored/record.py"


def unpack(name, directory):
    """Unpack a stored cluster, and give it free ports and the new path of its master key."""
    with tarfile.open(CLUSTERS / f"{name}.tar.xz") as archive:
        archive.extractall(directory)
    path = directory / CLUSTER / "cluster.toml"
    config = tomllib.loads(path.read_text())
    nodes = [node for shard in config["shards"] for node in shard["nodes"]]
    shift = free_base_port(2, 2, DEFAULT_AZS) - nodes[0]["port"]
    for node in nodes:
        node["port"] += shift
        node["peer_port"] += shift
    if (directory / MASTER_KEYS).exists():
        provider = config["encryption"]["key"] = f"file:{directory / MASTER_KEYS}"
        for keys in path.parent.glob("nodes/*/keys.json"):
            keys.write_text(json.dumps({**json.loads(keys.read_text()), "provider": provider}))
    path.write_text(tomli_w.dumps(config))
    return RunningCluster(Launcher(path.parent))


def check_users(cluster, contents):
    with cluster.client(username="reader", password=PASSWORDS["reader"]) as reader:
        assert reader.get("{b}string") == contents["{b}string"][2]
        for forbidden in (("GET", "{a}string"), ("SET", "{b}string", "other")):
            with pytest.raises(redis.exceptions.NoPermissionError):
                reader.execute_command(*forbidden)
    for address in cluster.addresses:
        for login in ({}, {"username": "admin", "password": PASSWORDS["reader"]}):
            with (
                redis.Redis(*address, retry=NO_RETRY, **login) as stranger,
                pytest.raises(redis.AuthenticationError),
            ):
                stranger.dbsize()


def increment_counters(client, contents):
    """Call a stored function on each counter, and return the contents that must result."""
    changed = dict(contents)
    for key in (key for key in contents if key.endswith("counter")):
        kind, expiry, value = contents[key]
        changed[key] = [kind, expiry, str(int(value) + 1)]
        assert client.fcall("first", 1, key) == int(value) + 1
    return changed


def check_archive_is_restored(cluster, expected):
    """Restore the archive into a new cluster. The stored one must not run yet, because the recorded time has
    expired by now, and a primary would prune it."""
    root = cluster.launcher.directory.parent
    options = ("--store", cluster.launcher.directory / "snapshots", "--encrypt", f"file:{root / MASTER_KEYS}")
    options += ("--shards", 1, "--replicas", 0, "--port", free_base_port(1, 0, DEFAULT_AZS))
    with closing(RunningCluster(Launcher(root / "restored"))) as copy:
        snapshot_json("restore", "--to-time", expected["archive_time"], "--dir", root / "restored", *options)
        with copy.client() as client:
            assert read_contents(client) == expected["archive"]


def check_archive_is_continued(cluster, contents):
    """Check that the archive of the stopped cluster ends with as many keys as `contents` has."""
    result = snapshot_json("verify", "--to-time", "latest", "--dir", cluster.launcher.directory)
    assert (
        sum(shard["keys"] for shard in result["shards"]) == len(contents) - 1
    )  # one entry has the libraries


def check_snapshot_is_restored(cluster, contents):
    """Empty the running cluster, and load the snapshot into it."""
    password = cluster.launcher.directory.with_name("password")
    password.write_text(ADMIN["password"])
    with cluster.client(**ADMIN) as client:
        client.flushall()
        client.function_flush()
        login = ("--user", "admin", "--password-file", password)
        snapshot_json("restore", SNAPSHOT, "--dir", cluster.launcher.directory, *login)
        assert read_contents(client) == contents


@pytest.mark.e2e
@pytest.mark.feature("reference/upgrade")
@pytest.mark.parametrize("name", NAMES)
def test_stored_cluster_opens_with_all_its_data_and_backups(name):
    expected = json.loads((CLUSTERS / f"{name}.json").read_text())
    with TemporaryClusters() as temporary, closing(unpack(name, temporary.directory)) as cluster:
        if "archive" in expected:
            check_archive_is_restored(cluster, expected)
        cluster.again()
        with cluster.client(**ADMIN) as client:
            assert read_contents(client) == expected["contents"]
            check_users(cluster, expected["contents"])
            azimuth(cluster, *expected["interrupted"])
            contents = increment_counters(client, expected["contents"])
            assert read_contents(client) == contents
        shards = azimuth_json(cluster, "status", "--wait")["shards"]
        assert {shard["id"]: shard["slots"] for shard in shards} == expected["slots"]

        azimuth(cluster, "down")
        if "archive" in expected:
            check_archive_is_continued(cluster, contents)
        cluster.again()
        with cluster.client(**ADMIN) as client:
            assert read_contents(client) == contents
        azimuth(cluster, "check")
        check_snapshot_is_restored(cluster, expected["snapshot"])
