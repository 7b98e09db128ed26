"""MemoryDB's built-in resources, the filters of DescribeUsers, and the parameters of its groups."""

from typing import Any

import pytest

from tests.service.api.calls import NEW, fault

pytestmark = pytest.mark.process

INVALID = "InvalidParameterValueException"


def test_default_subnet_group_exists_and_is_read_only(client: Any) -> None:
    [group] = client.describe_subnet_groups()["SubnetGroups"]
    assert (group["Name"], len(group["Subnets"])) == ("default", 3)
    assert client.list_tags(ResourceArn=group["ARN"])["TagList"] == []
    assert fault(client.delete_subnet_group, SubnetGroupName="default") == INVALID
    assert fault(client.update_subnet_group, SubnetGroupName="Default", Description="x") == INVALID
    again = {"SubnetGroupName": "default", "SubnetIds": ["subnet-a"]}
    assert fault(client.create_subnet_group, **again) == "SubnetGroupAlreadyExistsFault"
    for name, given in (("one", {}), ("two", {"SubnetGroupName": "default"})):
        assert (
            client.create_cluster(ClusterName=name, **given, **NEW)["Cluster"]["SubnetGroupName"] == "default"
        )


def test_default_user_is_read_only(client: Any) -> None:
    assert fault(client.delete_user, UserName="default") == INVALID
    assert fault(client.update_user, UserName="Default", AccessString="off") == INVALID


def test_users_are_filtered_by_name_and_access_string(client: Any) -> None:
    client.create_user(UserName="reader", AuthenticationMode={"Type": "iam"}, AccessString="on ~* +@read")

    def found(name: str, value: str, **more: str) -> list[str]:
        return [
            it["Name"]
            for it in client.describe_users(Filters=[{"Name": name, "Values": [value]}], **more)["Users"]
        ]

    assert found("access-string", "on ~* +@read") == found("UserName", "Reader") == ["reader"]
    assert found("access-string", "on ~* +@read", UserName="default") == []
    assert fault(found, name="colour", value="red") == INVALID


def update(client: Any, **values: str) -> None:
    pairs = [{"ParameterName": name.replace("_", "-"), "ParameterValue": it} for name, it in values.items()]
    client.update_parameter_group(ParameterGroupName="tuned", ParameterNameValues=pairs)


def described(client: Any, group: str = "tuned") -> dict[str, dict[str, str]]:
    pages = client.get_paginator("describe_parameters").paginate(ParameterGroupName=group)
    return {it["Name"]: it for page in pages for it in page["Parameters"]}


@pytest.mark.parametrize(("family", "word"), [("redis6", "ziplist"), ("valkey7", "listpack")])
def test_each_family_has_its_own_parameter_names(client: Any, family: str, word: str) -> None:
    names = [name for name in described(client, f"default.memorydb-{family}") if name.startswith("hash-")]
    assert names == [f"hash-max-{word}-entries", f"hash-max-{word}-value"]


def test_parameter_is_returned_as_given_and_replaces_its_alias(client: Any) -> None:
    client.create_parameter_group(ParameterGroupName="tuned", Family="memorydb_redis6")
    update(client, hash_max_ziplist_value="32")
    update(client, hash_max_listpack_value="1kb")
    found = described(client)
    assert found["hash-max-listpack-value"]["Value"] == "1kb" and "hash-max-ziplist-value" not in found
    client.reset_parameter_group(ParameterGroupName="tuned", ParameterNames=["hash-max-ziplist-value"])
    assert described(client)["hash-max-ziplist-value"]["Value"] == "64"


def test_parameter_without_effect_is_marked_and_reported_in_an_event(client: Any) -> None:
    client.create_parameter_group(ParameterGroupName="tuned", Family="memorydb_valkey7")
    update(client, tcp_keepalive="60", activedefrag="yes", hz="20")
    marked = {name for name, it in described(client).items() if it["Description"].startswith("No effect")}
    assert {"tcp-keepalive", "activedefrag"} <= marked and "hz" not in marked
    messages = [event["Message"] for event in client.describe_events(SourceName="tuned")["Events"]]
    assert sorted(it.split()[0] for it in messages if "has no effect" in it) == [
        "activedefrag",
        "tcp-keepalive",
    ]
