"""Imports of real servers' files into real clusters, through the command line."""

import os

import boto3
import pytest
import redis

from azimuth.cluster.system.valkey.binary import find_engine
from tests.rdb import samples
from tests.support.programs import azimuth_json, run_azimuth
from tests.support.running_cluster import Cluster

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]


def contents(cluster):
    found = {}
    for shard in cluster.launcher.topology.shards:
        with redis.Redis(*cluster.address(cluster.primary(shard.id))) as client:
            found |= samples.contents(client)
    return found


def test_backup_of_several_servers_is_imported_exported_and_imported_again(tmp_path, bucket):
    backup, home = tmp_path / "backup", tmp_path / "cluster"
    backup.mkdir()
    with samples.server_of("redis8", tmp_path) as new, samples.server_of("redis7", tmp_path) as old:
        samples.fill(new.client, "redis8")
        old.client.rpush("large", *(os.urandom(5000) for _ in range(4000)), b"x" * 16_378)
        old.client.function_load(samples.LIBRARY)
        (backup / "new.rdb").write_bytes(samples.saved(new))
        (backup / "old.rdb").write_bytes(samples.saved(old))
        expected = samples.contents(new.client) | samples.contents(old.client)
    (backup / "oldest.rdb").write_bytes(samples.ENCODED["list ziplist"][0])
    expected[b"k"] = (-1, samples.ENCODED["list ziplist"][1])

    with Cluster(home, shards=2, replicas=0) as cluster:
        assert azimuth_json(home, "snapshot", "import", backup, "--dry-run")["keys"] == len(expected)
        assert contents(cluster) == {}
        done = azimuth_json(home, "snapshot", "import", backup)  # large enough for whole files
        assert (done["keys"], done["functions"], len(done["files"])) == (len(expected), 1, 3)
        assert "idempotent" in done["warnings"][0]
        assert contents(cluster) == expected
        refused = run_azimuth(home, "snapshot", "import", str(backup), "--dry-run")
        assert refused.returncode and "not empty" in refused.stderr

        azimuth_json(home, "snapshot", "create", "copy")
        s3 = boto3.client("s3")
        export = ("snapshot", "export", "copy", "--to", tmp_path / "export", "--for", find_engine(None))
        for path in azimuth_json(home, *export)["files"]:
            s3.upload_file(path, bucket, f"export/{os.path.basename(path)}")
        for words in (["import", f"s3://{bucket}/export", "--no-pause"], ["restore", "copy"]):
            with cluster.client() as client:
                client.flushall()
            assert azimuth_json(home, "snapshot", *words)["keys"] == len(expected)
            assert contents(cluster).keys() == expected.keys()
