"""Replays the calls of Terraform's provider in the order of its source: create each resource, wait for it,
read it with its tags, change it and delete it.

A state that the provider does not know would be an error. A value that reads back differently would show up
in `terraform plan` forever.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from botocore.exceptions import ClientError
from redis.exceptions import NoPermissionError

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import DEFAULT_AZS, UpOptions, free_base_port, up
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.types import NodeId
from tests.service.in_process import client_of
from tests.service.running import db_of, described, served
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

TAGS = [{"Key": "team", "Value": "shop"}]
PASSWORD = "sixteen letters!"


class Provider:
    """A reader that imitates the provider: it gets a resource by name, then its tags by ARN."""

    def __init__(self, client: Any) -> None:
        self.client = client

    def wait(self, read: Callable[[], Any], pending: set[str], target: str) -> Any:
        def reached() -> bool:
            status = read()["Status"]
            assert status in {*pending, target}, f"unexpected state {status!r}"
            return bool(status == target)

        wait_until(reached, f"it is {target}")
        return read()

    def gone(self, read: Callable[[], Any], fault: str) -> None:
        def is_gone() -> bool:
            try:
                assert read()["Status"] == "deleting"
                return False
            except ClientError as error:
                return bool(error.response["Error"]["Code"] == fault)

        wait_until(is_gone, f"{fault} comes")

    def tags(self, arn: str) -> Any:
        return self.client.list_tags(ResourceArn=arn)["TagList"]

    def cluster(self) -> Any:
        return described(self.client, "shop")

    def acl(self) -> Any:
        return self.client.describe_acls(ACLName="team")["ACLs"][0]

    def user(self) -> Any:
        return self.client.describe_users(UserName="app")["Users"][0]

    def snapshot(self) -> Any:
        return self.client.describe_snapshots(SnapshotName="last", ShowDetail=True)["Snapshots"][0]

    def wait_cluster(self) -> Any:
        return self.wait(self.cluster, {"creating", "updating", "snapshotting"}, "available")


def parameters_that_differ(client: Any, group: str) -> dict[str, str]:
    """Return the group's parameters that differ from its family's default group, as the provider computes
    them."""

    def values(name: str) -> dict[str, str]:
        pages = client.get_paginator("describe_parameters").paginate(ParameterGroupName=name)
        return {each["Name"]: each["Value"] for page in pages for each in page["Parameters"]}

    defaults = values("default.memorydb-valkey7")
    return {name: value for name, value in values(group).items() if value != defaults[name]}


@pytest.mark.e2e
def test_terraforms_provider_applies_changes_and_destroys(root: Path) -> None:
    with served(root) as url:
        client = client_of(url)
        provider = Provider(client)

        # user, ACL and groups: `terraform apply` creates dependencies first
        client.create_user(UserName="app", AccessString="on ~* &* +@all", Tags=TAGS,
                           AuthenticationMode={"Type": "password", "Passwords": [PASSWORD]})  # fmt: skip
        assert provider.tags(provider.user()["ARN"]) == TAGS
        client.create_acl(ACLName="team", UserNames=["app"], Tags=TAGS)
        provider.wait(provider.acl, {"creating", "modifying"}, "active")
        subnets = ["subnet-0123abcd", "subnet-0123abce", "subnet-0123abcf"]
        client.create_subnet_group(
            SubnetGroupName="net", SubnetIds=subnets, Description="Managed by Terraform"
        )
        group = {"ParameterGroupName": "mine"}
        client.create_parameter_group(Family="memorydb_valkey7", Description="Managed by Terraform", **group)
        pair = {"ParameterName": "maxmemory-policy", "ParameterValue": "allkeys-lru"}
        client.update_parameter_group(ParameterNameValues=[pair], **group)
        assert parameters_that_differ(client, "mine") == {"maxmemory-policy": "allkeys-lru"}

        # the cluster, with everything that the provider sends when little is configured
        wanted = {
            "ACLName": "team",
            "AutoMinorVersionUpgrade": True,
            "Description": "Managed by Terraform",
            "NodeType": "db.t4g.small",
            "ParameterGroupName": "mine",
            "SnapshotWindow": "22:30-23:30",
            "SubnetGroupName": "net",
            "TLSEnabled": True,
        }
        port = free_base_port(1, 1, DEFAULT_AZS)
        client.create_cluster(
            ClusterName="shop",
            Port=port,
            NumShards=1,
            NumReplicasPerShard=0,
            SnapshotRetentionLimit=7,
            EngineVersion="7.1",
            Tags=TAGS,
            **wanted,
        )
        cluster = provider.wait_cluster()
        assert {name: cluster[name] for name in wanted} == wanted
        assert (cluster["NumberOfShards"], cluster["SnapshotRetentionLimit"]) == (1, 7)
        assert [(shard["Status"], shard["NumberOfNodes"]) for shard in cluster["Shards"]] == [
            ("available", 1)
        ]
        assert provider.tags(cluster["ARN"]) == TAGS
        assert effective_config(Launcher(root / "clusters" / "shop")).snapshots.daily_at == "22:30"
        authority = str(root / "tls" / "ca.crt")
        db = db_of(cluster, username="app", password=PASSWORD, ssl=True, ssl_ca_certs=authority)
        assert db.info("memory")["maxmemory_policy"] == "allkeys-lru"
        db.set("other", "value")

        # changes: one call with all of them, then the states of cluster and parameter group
        client.update_cluster(ClusterName="shop", ParameterGroupName="default.memorydb-valkey7",
                              SnapshotRetentionLimit=0, SnapshotWindow="05:00-06:00",
                              ReplicaConfiguration={"ReplicaCount": 1}, Engine="valkey")  # fmt: skip
        cluster = provider.wait_cluster()
        assert cluster["ParameterGroupStatus"] == "in-sync"
        assert (cluster["SnapshotRetentionLimit"], cluster["SnapshotWindow"]) == (0, "05:00-06:00")
        assert [shard["NumberOfNodes"] for shard in cluster["Shards"]] == [2]
        assert cluster["EngineVersion"] == "7.3"
        wait_until(lambda: db.info("memory")["maxmemory_policy"] == "noeviction", "the engine has it")
        client.update_user(UserName="app", AccessString="on ~app:* &* +@all")
        provider.wait(provider.user, {"modifying"}, "active")
        with pytest.raises(NoPermissionError):
            db.set("other", "value")
        db.set("app:key", "value")
        client.untag_resource(ResourceArn=cluster["ARN"], TagKeys=["team"])
        client.tag_resource(ResourceArn=cluster["ARN"], Tags=[{"Key": "owner", "Value": "me"}])
        assert provider.tags(cluster["ARN"]) == [{"Key": "owner", "Value": "me"}]

        # `terraform plan` while a node is down: another port would replace the cluster
        Launcher(root / "clusters" / "shop").kill([NodeId("0001-001")])
        assert provider.cluster()["ClusterEndpoint"]["Port"] == port
        up(Launcher(root / "clusters" / "shop"), UpOptions())

        # `terraform destroy`: the reverse
        client.delete_cluster(ClusterName="shop", FinalSnapshotName="last")
        provider.gone(provider.cluster, "ClusterNotFoundFault")
        assert provider.snapshot()["ClusterConfiguration"]["Name"] == "shop"
        client.delete_snapshot(SnapshotName="last")
        provider.gone(provider.snapshot, "SnapshotNotFoundFault")
        client.delete_parameter_group(**group)
        client.delete_subnet_group(SubnetGroupName="net")
        client.delete_acl(ACLName="team")
        provider.gone(provider.acl, "ACLNotFoundFault")
        client.delete_user(UserName="app")
        provider.gone(provider.user, "UserNotFoundFault")
