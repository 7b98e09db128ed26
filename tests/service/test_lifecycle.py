"""Cluster lifecycles driven by boto3 and the AWS CLI, with real nodes and the service in a separate
process."""

import json
import os
import re
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import boto3
import pytest
from botocore.exceptions import ClientError

from azimuth.cluster.backups.commands.catalog import list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.local.launcher import Launcher
from tests.service.in_process import CREDENTIALS, client_of
from tests.service.running import OPEN, db_of, served, until_available, until_gone
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

PASSWORD = "sixteen letters!"
KEY = "alias/shop"
MARK = "geheim"


@pytest.mark.feature("use/service")
@pytest.mark.e2e
def test_a_service_that_is_killed_while_it_creates_a_cluster_finishes_it(root: Path) -> None:
    with served(root, signal.SIGKILL) as url:
        client_of(url).create_cluster(ClusterName="shop", TLSEnabled=False, NumReplicasPerShard=0, **OPEN)
        state = root / "clusters" / "shop" / "state.json"
        wait_until(state.exists, "nodes are being started")
    with served(root) as url:
        cluster = until_available(client_of(url), "shop")
        db_of(cluster).set("greeting", "hello")
    with served(root) as url:  # the cluster kept running
        client = client_of(url)
        assert db_of(until_available(client, "shop")).get("greeting") == "hello"
        assert client.delete_cluster(ClusterName="shop")["Cluster"]["Status"] == "deleting"
        until_gone(client, "shop")
        assert list((root / "clusters").iterdir()) == []


def aws(url: str, *words: str) -> Any:
    """Run an `aws memorydb` command and return its JSON. HOME is overridden so that the user's AWS settings
    do not apply."""
    environment = {
        "PATH": os.environ["PATH"],
        "HOME": "/nonexistent",
        "AWS_ACCESS_KEY_ID": CREDENTIALS["aws_access_key_id"],
        "AWS_SECRET_ACCESS_KEY": CREDENTIALS["aws_secret_access_key"],
        "AWS_DEFAULT_REGION": CREDENTIALS["region_name"],
        "AWS_EC2_METADATA_DISABLED": "true",
    }
    command = [sys.executable, "-m", "awscli", "memorydb", *words, "--endpoint-url", url, "--output", "json"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@pytest.mark.feature("use/memorydb")
@pytest.mark.e2e
def test_full_lifecycle_with_boto3_and_the_aws_cli(
    root: Path,
    amazon: str,  # the fixture
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setenv("AWS_ENDPOINT_URL", amazon)
    with served(root, signal.SIGKILL) as url:
        client = client_of(url)
        client.create_user(
            UserName="app",
            AccessString="on ~* &* +@all",
            AuthenticationMode={"Type": "password", "Passwords": [PASSWORD]},
        )
        client.create_acl(ACLName="team", UserNames=["app"])
        made = aws(url, "create-cluster", "--cluster-name", "shop", "--node-type", "db.r7g.large",
                   "--acl-name", "team", "--num-shards", "2", "--kms-key-id", KEY)["Cluster"]  # fmt: skip
        assert made["Status"] == "creating"
        cluster = until_available(client, "shop")
        login = {
            "username": "app",
            "password": PASSWORD,
            "ssl": True,
            "ssl_ca_certs": str(root / "tls" / "ca.crt"),
        }
        db = db_of(cluster, **login)
        for number in range(100):
            db.set(f"key {number}", f"{MARK} {number}")
        assert cluster["KmsKeyId"] == KEY
        assert sorted(shard["Slots"] for shard in cluster["Shards"]) == ["0-8191", "8192-16383"]

        aws(url, "failover-shard", "--cluster-name", "shop", "--shard-name", "0001")
        until_available(client, "shop")
        client.update_cluster(ClusterName="shop", ShardConfiguration={"ShardCount": 3})
        described = Launcher(root / "clusters" / "shop").config_path
        wait_until(
            lambda: "0003-001" in described.read_text(encoding="utf-8"), "the third shard is described"
        )
    with served(root) as url:  # the service was killed before the new shard had a running node
        client = client_of(url)
        cluster = until_available(client, "shop")
        assert [len(shard["Slots"]) > 0 for shard in cluster["Shards"]] == [True] * 3
        told = client.describe_events(SourceName="shop", SourceType="cluster")["Events"]
        messages = [event["Message"] for event in told]
        assert "FailoverShard API called for shard 0001" in messages
        assert any(re.fullmatch(r"Slots moved from shard \d+ to shard 0003", each) for each in messages)

        client.create_snapshot(ClusterName="shop", SnapshotName="before")
        with pytest.raises(ClientError, match="not available"):
            client.create_snapshot(ClusterName="shop", SnapshotName="another")
        until_available(client, "shop")
        audit_lines = (root / "clusters" / "shop" / "audit.jsonl").read_text(encoding="utf-8").splitlines()
        done = [(line["what"], line["by"]) for line in map(json.loads, audit_lines)]
        once = list(dict.fromkeys(done))  # the resharding job was started twice
        assert once == [(what, "access key any") for what in ("create", "failover", "shards", "snapshot")]
        assert showing(root, MARK) == []
        aws(url, "delete-cluster", "--cluster-name", "shop")
        until_gone(client, "shop")

        client.create_cluster(ClusterName="again", SnapshotName="before", TLSEnabled=False, **OPEN)
        cluster = until_available(client, "again")
        db = db_of(cluster)
        assert [db.get(f"key {number}") for number in range(100)] == [f"{MARK} {n}" for n in range(100)]
        assert cluster["KmsKeyId"] == KEY  # a restored cluster keeps the snapshot's encryption
        client.copy_snapshot(SourceSnapshotName="before", TargetSnapshotName="copy", KmsKeyId="other")
        wait_until(lambda: snapshot(client, "copy")["Status"] == "available", "it is copied")
        keys = [snapshot(client, name)["KmsKeyId"] for name in ("before", "copy")]
        assert keys == [KEY, "other"]
        s3 = boto3.client("s3", endpoint_url=amazon)
        s3.create_bucket(Bucket="backups")
        client.copy_snapshot(SourceSnapshotName="copy", TargetSnapshotName="copy", TargetBucket="backups")
        assert snapshot(client, "copy")["Status"] == "available"
        wait_until(lambda: bool(list_sets(open_repository("s3://backups")).sets), "it is exported")
        assert showing(root, MARK) == []


def snapshot(client: Any, name: str) -> Any:
    return client.describe_snapshots(SnapshotName=name)["Snapshots"][0]


def showing(root: Path, text: str) -> list[str]:
    """Return the files under `root` that contain `text`."""
    return [str(path) for path in root.rglob("*") if path.is_file() and text.encode() in path.read_bytes()]
