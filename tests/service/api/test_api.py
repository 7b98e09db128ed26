"""The API as boto3 sees it, on clusters that were never started."""

import http.client
import json
import re
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest
from botocore import xform_name
from botocore.exceptions import ClientError
from botocore.model import Shape

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.service.api.call import OPERATIONS
from azimuth.cluster.service.api.endpoint import page_of
from azimuth.cluster.service.api.model import at, pages, service_model
from azimuth.cluster.service.service import Service
from tests.service.api.calls import NEW, fault
from tests.service.in_process import client_of, serving
from tests.service.raw_requests import SIGNED

pytestmark = pytest.mark.process

PASSWORD = "sixteen letters!"
ROOT = Path(__file__).resolve().parents[3]


def sample(shape: Shape, name: str = "") -> Any:
    """Return the smallest value that the model allows for `shape`."""
    match shape.type_name:
        case "structure":
            return {each: sample(shape.members[each], each) for each in shape.required_members}
        case "list":
            return [sample(shape.member, name)]
        case "integer":
            return 1
        case "boolean":
            return True
        case _:
            return shape.metadata.get("enum", [{"ResourceArn": "arn:aws:memorydb:r:000000000000:cluster/a"}
                                               .get(name, "shop")])[0]  # fmt: skip


@pytest.mark.parametrize("name", service_model().operation_names)
def test_every_operation_answers_in_the_shapes_of_the_model(
    name: str, client: Any, idle_service: Service, lay: Callable[..., Path]
) -> None:
    idle_service.adopt(lay(idle_service.root / "clusters" / "shop"))
    model = service_model().operation_model(name)
    known = {shape.name for shape in model.error_shapes}
    method = getattr(client, xform_name(name))
    try:
        answer = method(**sample(model.input_shape))
    except ClientError as error:
        assert error.response["Error"]["Code"] in known, error
    else:
        assert answer.keys() - {"ResponseMetadata", "NextToken"} <= model.output_shape.members.keys()
        assert answer.keys() & model.output_shape.members.keys()


def test_operation_table_in_the_docs_matches_the_code() -> None:
    text = (ROOT / "docs/reference/service-api.md").read_text(encoding="utf-8")
    rows = re.findall(r"^\| (real|recorded|refused) \| (.+) \|$", text, re.M)
    told = {name: effect for effect, names in rows for name in re.findall(r"`(\w+)`", names)}
    assert told == {name: each.effect for name, each in OPERATIONS.items()}
    assert sorted(told) == sorted(service_model().operation_names)


def test_json_and_cbor_give_the_same_responses(client: Any, idle_service: Service, monkeypatch: Any) -> None:
    client.create_cluster(ClusterName="shop", Tags=[{"Key": "für", "Value": "<b>&"}], **NEW)
    monkeypatch.setattr("botocore.model.PRIORITY_ORDERED_SUPPORTED_PROTOCOLS", ("smithy-rpc-v2-cbor",))
    with serving(idle_service) as url:
        cbor = client_of(url)
        assert cbor.meta.service_model.resolved_protocol == "smithy-rpc-v2-cbor"
        for operation in ("describe_clusters", "describe_events", "describe_users"):
            answers = [getattr(each, operation)() for each in (client, cbor)]
            for answer in answers:
                answer.pop("ResponseMetadata")
            assert answers[0] == answers[1]
        arn = client.describe_clusters()["Clusters"][0]["ARN"]
        assert cbor.list_tags(ResourceArn=arn)["TagList"] == [{"Key": "für", "Value": "<b>&"}]
        assert fault(cbor.describe_clusters, ClusterName="nobody") == "ClusterNotFoundFault"


def test_cluster_names_are_unique_and_case_insensitive(client: Any) -> None:
    made = client.create_cluster(ClusterName="Shop", NumShards=2, **NEW)["Cluster"]
    assert (made["Name"], made["Status"], made["NumberOfShards"]) == ("shop", "creating", 2)
    assert made["ARN"] == "arn:aws:memorydb:eu-west-1:000000000000:cluster/shop"
    assert fault(client.create_cluster, ClusterName="shop", **NEW) == "ClusterAlreadyExistsFault"
    assert fault(client.update_cluster, ClusterName="shop", Description="x") == "InvalidClusterStateFault"
    assert client.describe_clusters(ClusterName="SHOP")["Clusters"][0]["Name"] == "shop"


@pytest.mark.parametrize(
    ("changes", "code"),
    [
        ({"ClusterName": "../up"}, "InvalidParameterValueException"),
        ({"ClusterName": "a--b"}, "InvalidParameterValueException"),
        ({"ClusterName": "x" * 41}, "InvalidParameterValueException"),
        ({"ClusterName": "größe"}, "InvalidParameterValueException"),
        ({"NodeType": "large"}, "InvalidParameterValueException"),
        ({"NumShards": 0}, "InvalidParameterValueException"),
        ({"NumShards": 501}, "ShardsPerClusterQuotaExceededFault"),
        ({"NumShards": 50}, "NodeQuotaForClusterExceededFault"),
        ({"NumReplicasPerShard": 6}, "InvalidParameterValueException"),
        ({"SnapshotRetentionLimit": 36}, "InvalidParameterValueException"),
        ({"SnapshotWindow": "soon"}, "InvalidParameterValueException"),
        ({"MaintenanceWindow": "03:00-04:00"}, "InvalidParameterValueException"),
        ({"Port": 70_000}, "InvalidParameterValueException"),
        ({"ACLName": "nobody"}, "ACLNotFoundFault"),
        ({"ACLName": "not a name"}, "InvalidParameterValueException"),
        ({"ParameterGroupName": "nobody"}, "ParameterGroupNotFoundFault"),
        ({"SubnetGroupName": "nobody"}, "SubnetGroupNotFoundFault"),
        ({"SnapshotName": "nobody"}, "SnapshotNotFoundFault"),
        ({"EngineVersion": "5.0"}, "InvalidParameterValueException"),
        ({"NetworkType": "smoke"}, "InvalidParameterValueException"),
        ({"Tags": [{"Key": str(number)} for number in range(51)]}, "TagQuotaPerResourceExceeded"),
    ],
)
def test_invalid_create_request_leaves_nothing(client: Any, changes: dict[str, Any], code: str) -> None:
    assert fault(client.create_cluster, **{"ClusterName": "shop", **NEW, **changes}) == code
    assert client.describe_clusters()["Clusters"] == []


def test_pagination_misses_no_item_when_one_is_deleted(client: Any) -> None:
    names = [f"group-{number:02}" for number in range(25)]
    for name in reversed(names):
        client.create_parameter_group(ParameterGroupName=name, Family="memorydb_valkey7")
    first = client.describe_parameter_groups(MaxResults=10)
    client.delete_parameter_group(ParameterGroupName=names[0])
    rest = client.get_paginator("describe_parameter_groups").paginate(
        PaginationConfig={"PageSize": 10, "StartingToken": first["NextToken"]}
    )
    found = [*first["ParameterGroups"], *(group for page in rest for group in page["ParameterGroups"])]
    assert [group["Name"] for group in found if not group["Name"].startswith("default.")] == names
    assert fault(client.describe_parameter_groups, NextToken="x") == "InvalidParameterValueException"
    assert fault(client.describe_parameter_groups, MaxResults=0) == "InvalidParameterValueException"
    assert set(pages()) <= set(OPERATIONS)


def test_users_and_acls_are_validated_and_protected_while_in_use(client: Any, idle_service: Service) -> None:
    by_password = {"Type": "password", "Passwords": [PASSWORD]}
    user = {"AccessString": "on ~app:* +@all", "AuthenticationMode": by_password}
    made = client.create_user(UserName="app", **user)["User"]
    assert (made["AccessString"], made["Authentication"]["PasswordCount"]) == ("on ~app:* +@all", 1)
    assert fault(client.create_user, UserName="app", **user) == "UserAlreadyExistsFault"
    for wrong in (
        {"AccessString": "~* >secret"},
        {"AccessString": "on ~* +@raed"},
        {"AuthenticationMode": {"Passwords": ["short"]}},
    ):
        code = fault(client.create_user, UserName="b", **{**user, **wrong})
        assert code == "InvalidParameterValueException"
    assert fault(client.create_acl, ACLName="team", UserNames=["nobody"]) == "UserNotFoundFault"
    client.create_acl(ACLName="team", UserNames=["app"])
    assert fault(client.create_cluster, ClusterName="shop", TLSEnabled=False, NodeType="db.r7g.large",
                 ACLName="team") == "InvalidParameterCombinationException"  # fmt: skip
    client.create_cluster(ClusterName="shop", NodeType="db.r7g.large", ACLName="team")
    assert client.describe_acls(ACLName="team")["ACLs"][0]["Clusters"] == ["shop"]
    assert fault(client.delete_acl, ACLName="team") == "InvalidACLStateFault"
    assert fault(client.delete_user, UserName="app") == "InvalidUserStateFault"
    assert client.describe_users(UserName="app")["Users"][0]["ACLNames"] == ["team"]
    for path in idle_service.root.iterdir():
        assert path.is_dir() or PASSWORD.encode() not in path.read_bytes(), path


def test_parameter_groups_accept_only_settable_parameters(client: Any) -> None:
    client.create_parameter_group(ParameterGroupName="mine", Family="memorydb_valkey7")

    def change(name: str, value: str) -> Any:
        pair = {"ParameterName": name, "ParameterValue": value}
        return client.update_parameter_group(ParameterGroupName="mine", ParameterNameValues=[pair])

    def value_of(name: str) -> str:
        told = client.describe_parameters(ParameterGroupName="mine")["Parameters"]
        return next(str(each["Value"]) for each in told if each["Name"] == name)

    change("maxmemory-policy", "allkeys-lru")
    assert value_of("maxmemory-policy") == "allkeys-lru"
    for name, value in (("appendonly", "yes"), ("maxmemory-policy", "magic")):
        assert fault(change, name=name, value=value) == "InvalidParameterValueException"
    client.reset_parameter_group(ParameterGroupName="mine", ParameterNames=["maxmemory-policy"])
    assert value_of("maxmemory-policy") == "noeviction"
    default = {"ParameterGroupName": "default.memorydb-valkey7"}
    assert fault(client.delete_parameter_group, **default) == "InvalidParameterGroupStateFault"


def test_subnets_determine_the_zones_of_a_cluster(client: Any, idle_service: Service) -> None:
    subnets = ["subnet-eu-1b", "subnet-eu-1c", "subnet-eu-1a"]
    group = client.create_subnet_group(SubnetGroupName="net", SubnetIds=subnets)["SubnetGroup"]
    zones = [subnet["AvailabilityZone"]["Name"] for subnet in group["Subnets"]]
    client.create_cluster(ClusterName="shop", SubnetGroupName="net", **NEW)
    [job] = idle_service.records.jobs("shop")
    assert job.arguments["options"]["azs"] == zones == ["eu-1b", "eu-1c", "eu-1a"]
    assert fault(client.delete_subnet_group, SubnetGroupName="net") == "SubnetGroupInUseFault"
    assert fault(client.create_subnet_group, SubnetGroupName="b", SubnetIds=["../x"]) == "InvalidSubnet"


def test_events_default_to_the_last_hour(client: Any) -> None:
    client.create_acl(ACLName="team")
    assert [event["SourceName"] for event in client.describe_events()["Events"]] == ["team"]
    long_ago = datetime.now(UTC) - timedelta(days=3)
    assert client.describe_events(EndTime=long_ago)["Events"] == []
    assert len(client.describe_events(StartTime=long_ago, SourceType="acl")["Events"]) == 1
    assert client.describe_events(SourceType="cluster")["Events"] == []


def test_event_filter_distinguishes_names_with_a_common_prefix(client: Any) -> None:
    for name in ("shop", "shop-test"):
        client.create_cluster(ClusterName=name, **NEW)
    told = client.describe_events(SourceName="Shop-Test", Duration=10**15)["Events"]
    assert [event["SourceName"] for event in told] == ["shop-test"]


def test_no_event_is_missed_when_old_ones_are_dropped_between_pages() -> None:
    events = [{"Date": at(ms), "Message": str(place)} for place, ms in enumerate((0, 1000, 1000, 1001))]
    token = page_of({"Events": events}, "Events", {"MaxResults": 2})["NextToken"]
    assert page_of({"Events": events[1:]}, "Events", {"NextToken": token}) == {"Events": events[2:]}


def test_signatures_are_verified_once_access_keys_exist(idle_service: Service) -> None:
    name, key = iam_keys.make("eu-west-1", ())
    iam_keys.save(idle_service.root, {name: key})
    with serving(idle_service) as url:
        signed = client_of(url, aws_access_key_id=name, aws_secret_access_key=key.secret)
        assert signed.describe_clusters()["Clusters"] == []
        wrong = client_of(url, aws_access_key_id=name, aws_secret_access_key="wrong")
        assert fault(wrong.describe_clusters) == "InvalidSignatureException"
        assert fault(client_of(url).describe_clusters) == "UnrecognizedClientException"
        (idle_service.root / iam_keys.NAME).write_text("{")  # a damaged key file must not count as "no keys"
        assert fault(client_of(url).describe_clusters) == "ServiceUnavailableException"


def test_full_disk_is_reported_and_changes_nothing(client: Any, idle_service: Service) -> None:
    pages_now = idle_service.records._read("PRAGMA page_count")[0][0]
    idle_service.records._read(f"PRAGMA max_page_count = {pages_now}")
    description = "x" * 100_000
    code = fault(client.create_cluster, ClusterName="shop", Description=description, **NEW)
    assert code == "ServiceUnavailableException"
    assert client.describe_clusters()["Clusters"] == []
    idle_service.records._read("PRAGMA max_page_count = 1000000")
    client.create_cluster(ClusterName="shop", Description=description, **NEW)
    assert json.dumps(client.describe_clusters()["Clusters"][0]["Description"]) == f'"{description}"'


def test_malformed_request_body_is_refused(client: Any, idle_service: Service) -> None:
    """No AWS client would send these bodies."""
    description = {"ClusterName": "a", **NEW, "Description": "\ud800"}
    for body in (json.dumps(description), "[]", "{", "null", '{"ClusterName": {}}', "\xff", '{"a":' * 5000):
        wrong = code_of(client.meta.endpoint_url, "CreateCluster", body)
        assert wrong in ("SerializationException", "InvalidParameterValueException"), body[:40]
    assert code_of(client.meta.endpoint_url, "Nothing", "{}") == "UnknownOperationException"
    assert client.describe_clusters()["Clusters"] == []


def code_of(url: str, operation: str, body: str) -> str:
    """Send a raw request and return its error code."""
    connection = http.client.HTTPConnection(url.partition("//")[2], timeout=30)
    headers = {"x-amz-target": f"AmazonMemoryDB.{operation}", "authorization": SIGNED}
    connection.request("POST", "/", body.encode("latin-1"), headers)
    answer = json.loads(connection.getresponse().read())
    connection.close()
    return str(answer["__type"])
