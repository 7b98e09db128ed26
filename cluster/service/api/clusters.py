"""The cluster operations of MemoryDB's API."""

import re
from collections.abc import Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Final

from azimuth.cluster.access.acl import OPEN_ACCESS
from azimuth.cluster.az.topology import PEER_PORT_OFFSET, PORT_MAX, REPLICAS_MAX, SHARDS_MAX
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.status import owned_slots
from azimuth.cluster.control.local.up import HOST, UpOptions
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.service.api.call import (
    Answer,
    Call,
    available_cluster,
    begin_alone,
    found_cluster,
    operation,
)
from azimuth.cluster.service.api.engines import DEFAULT_ENGINE, engine_of, installed_engine
from azimuth.cluster.service.api.faults import Fault, bad_combination, bad_value
from azimuth.cluster.service.api.groups import DEFAULT_SUBNET_GROUP, parameter_values, zones_of
from azimuth.cluster.service.api.model import at, tags_of
from azimuth.cluster.service.api.snapshots import check_free, encryption_of, remember
from azimuth.cluster.service.api.snapshots import find as find_snapshot
from azimuth.cluster.service.kms_keys import key_of
from azimuth.cluster.service.registry import Cluster, check_name
from azimuth.cluster.service.service import NameTaken
from azimuth.cluster.system.config import RETENTION_DAYS_MAX

NODES_MAX: Final = 90  # per cluster; MemoryDB's quota, and plenty for one machine
PORTS: Final = range(1024, PORT_MAX - PEER_PORT_OFFSET)
NODE_TYPES: Final = tuple(
    f"db.{family}.{size}"
    for family, sizes in (
        ("t4g", ("small", "medium")),
        ("r6g", ("large", "xlarge", "2xlarge", "4xlarge", "8xlarge", "12xlarge", "16xlarge")),
        ("r7g", ("large", "xlarge", "2xlarge", "4xlarge", "8xlarge", "12xlarge", "16xlarge")),
    )
    for size in sizes
)
DEFAULT_NODE_TYPE: Final = "db.t4g.small"  # for clusters that were not created through the API
SNAPSHOT_WINDOW: Final = "03:00-04:00"
MAINTENANCE_WINDOW: Final = "sun:23:00-mon:01:30"
_TIME: Final = r"([01][0-9]|2[0-3]):[0-5][0-9]"
_WINDOWS: Final = {  # the pattern for each end of the window, and an example
    "SnapshotWindow": (_TIME, SNAPSHOT_WINDOW),
    "MaintenanceWindow": (f"(sun|mon|tue|wed|thu|fri|sat):{_TIME}", MAINTENANCE_WINDOW),
}
# Request members that are only stored and returned.
_KEPT: Final = (
    "Description", "NodeType", "MaintenanceWindow", "SnsTopicArn", "SnapshotWindow", "KmsKeyId",
    "AutoMinorVersionUpgrade", "SubnetGroupName", "SecurityGroupIds", "NetworkType", "IpDiscovery",
)  # fmt: skip
PARALLEL_POLLS: Final = 8


# -- describing --------------------------------------------------------------------------------------------


def described(call: Call, cluster: Cluster, *, shards: bool = False) -> Answer:
    """Describe `cluster` as the MemoryDB API's `Cluster` structure. Values from the cluster's own files
    override those in the service's database."""
    details = cluster.record.details
    engine, version = details.get("engine", DEFAULT_ENGINE)
    pending = {job.work: job for job in call.service.records.jobs(cluster.name, unfinished=True)}
    failed = cluster.record.failed_updates
    parameters_status = "failed" if "parameters" in failed else "in-sync"
    applied_acl = None if "access" in failed else details.get("ACLName")
    response: Answer = {
        "Name": cluster.name,
        "Status": cluster.status,
        "NodeType": DEFAULT_NODE_TYPE,
        "MaintenanceWindow": MAINTENANCE_WINDOW,
        "SnapshotWindow": SNAPSHOT_WINDOW,
        "AutoMinorVersionUpgrade": True,
        "NetworkType": "ipv4",
        "IpDiscovery": "ipv4",
        "SubnetGroupName": DEFAULT_SUBNET_GROUP,
        **{name: details[name] for name in _KEPT if name in details and name != "SecurityGroupIds"},
        "Engine": engine,
        "EngineVersion": version,
        "EnginePatchVersion": installed_engine(),
        "ParameterGroupName": details.get("ParameterGroupName") or engine_of(engine, version).default_group,
        "ParameterGroupStatus": "applying" if "parameters" in pending else parameters_status,
        "SecurityGroups": [
            {"SecurityGroupId": group, "Status": "active"} for group in details.get("SecurityGroupIds", ())
        ],
        "SnsTopicStatus": details.get("SnsTopicStatus", "ACTIVE" if details.get("SnsTopicArn") else None),
        "ARN": call.arn("cluster", cluster.name),
        "ACLName": applied_acl or _acl_in_force(cluster),
        "DataTiering": "false",
        "AvailabilityMode": "multiaz",
        "TLSEnabled": details.get("TLSEnabled", False),
        "NumberOfShards": details.get("NumShards", 1),
        "SnapshotRetentionLimit": details.get("SnapshotRetentionLimit", 0),
        "PendingUpdates": _pending(pending, details),
    }
    try:
        launcher = cluster.cache.launcher()
    except ConfigError:
        return response  # the cluster is being created
    return response | _from_directory(cluster, launcher, shards=shards)


def _acl_in_force(cluster: Cluster) -> str:
    """Ask the cluster's nodes for the name of the active ACL. Returns "open-access" if they are unreachable.

    The service needs this for clusters created outside the API, because it has no record of their ACL.
    """
    try:
        return cluster.cache.acl() if cluster.cache.runs() else OPEN_ACCESS
    except AzimuthError:
        return OPEN_ACCESS


def _pending(pending: Mapping[str, Any], details: Mapping[str, Any]) -> Answer | None:
    response: Answer = {}
    if "shards" in pending:
        percentage = pending["shards"].percentage
        response["Resharding"] = {"SlotMigration": {"ProgressPercentage": percentage}}
    if "access" in pending:
        response["ACLs"] = {"ACLToApply": details.get("ACLName", OPEN_ACCESS)}
    return response or None


def _from_directory(cluster: Cluster, launcher: Launcher, *, shards: bool) -> Answer:
    config, topology = launcher.config, launcher.topology
    response: Answer = {
        "TLSEnabled": bool(config.tls),
        "NumberOfShards": len(topology.shards),
        "SnapshotRetentionLimit": effective_config(launcher).snapshots.retention_days,
    }
    if key_id := key_of(config.encryption):
        response["KmsKeyId"] = key_id
    if cluster.status not in ("creating", "create-failed"):
        response["ClusterEndpoint"] = _endpoint(launcher, cluster.record.details.get("Port"))
        response["Shards"] = _shards(cluster, launcher) if shards else None
    return response


def _endpoint(launcher: Launcher, port: int | None) -> Answer:
    """Return the node address that the API reports as the cluster's endpoint.

    If the user chose a `port` for the cluster, the node with that port is used, because Terraform recreates a
    cluster whose reported port changes. Otherwise a running node is preferred, so that clients can connect
    while a zone is down.
    """
    full = [node for node in launcher.topology.nodes if not (node.journal_only or node.joining)]
    running = launcher.running().keys() - launcher.paused()
    node = min(full, key=lambda node: (node.port != port, node.id not in running))
    return {"Address": node.host, "Port": node.port}


def _shards(cluster: Cluster, launcher: Launcher) -> list[Answer]:
    """Describe the cluster's shards as the MemoryDB API's `Shard` structures. Slots and states come from the
    running nodes, or from cluster.toml if no node runs."""
    live, otherwise = {}, "available"
    try:
        if cluster.cache.runs():
            live = {shard["id"]: shard for shard in cluster.overview()["shards"]}
        else:
            otherwise = "stopped"
    except AzimuthError:  # the cluster is being changed
        pass
    response = []
    for shard in launcher.topology.shards:
        now = live.get(shard.id, {"slots": owned_slots(shard, None, {}), "nodes": [], "primary": None})
        alive = {node["id"]: node["alive"] for node in now["nodes"]}
        nodes = [node for node in shard.nodes if not node.journal_only]
        response.append(
            {
                "Name": shard.id,
                "Status": ("available" if now["primary"] else "modifying") if live else otherwise,
                "Slots": ",".join(now["slots"]),
                "NumberOfNodes": len(nodes),
                "Nodes": [
                    {
                        "Name": f"{cluster.name}-{node.id}",
                        "Status": ("available" if alive.get(node.id) else "creating") if live else otherwise,
                        "AvailabilityZone": node.az,
                        "CreateTime": at(cluster.record.created_ms),
                        "Endpoint": {"Address": node.host, "Port": node.port},
                    }
                    for node in nodes
                ],
            }
        )
    return response


@operation("DescribeClusters", "real")
def describe_clusters(call: Call) -> Answer:
    name, shards = call.get("ClusterName"), bool(call.get("ShowShardDetails"))
    clusters = [found_cluster(call, name)] if name else call.service.clusters()
    if not shards or len(clusters) < 2:
        return {"Clusters": [described(call, cluster, shards=shards) for cluster in clusters]}
    with ThreadPoolExecutor(PARALLEL_POLLS) as pool:
        return {"Clusters": list(pool.map(lambda each: described(call, each, shards=True), clusters))}


# -- creating and deleting ---------------------------------------------------------------------------------


@operation("CreateCluster", "real")
def create_cluster(call: Call) -> Answer:
    _check_new(call)
    acl, tags = found_acl(call), tags_of(call.parameters)
    group = call.get("ParameterGroupName", "").lower() or None
    engine = engine_of(call.get("Engine"), call.get("EngineVersion"))
    snapshot = call.get("SnapshotName")
    options = UpOptions(
        shards=call.get("NumShards", None if snapshot else 1),
        replicas=call.get("NumReplicasPerShard", 1),
        azs=zones_of(call),
        port=call.get("Port"),
        retention_days=call.get("SnapshotRetentionLimit", 0),
        tls=call.get("TLSEnabled", True),
        encrypt=encryption_of(call),
    )
    details = {
        **{name: call[name] for name in _KEPT if name in call.parameters},
        "ACLName": acl,
        "ParameterGroupName": group,
        "engine": (engine.engine, engine.version),
        "TLSEnabled": options.tls,
        "NumShards": options.shards,
        "Port": options.port,
        "SnapshotRetentionLimit": options.retention_days,
    }
    try:
        with call.service.records.changing():
            cluster = call.service.create(
                call["ClusterName"],
                options,
                details,
                snapshot=snapshot,
                without=["users"] * (acl == OPEN_ACCESS) + ["parameters"] * bool(group),
                parameters=parameter_values(call, group) if group else {},
                acl=acl if acl != OPEN_ACCESS else None,
                days=options.retention_days,
                daily_at=call.get("SnapshotWindow", SNAPSHOT_WINDOW)[:5],
            )
            call.service.records.put_resource("tags", f"cluster/{cluster.name}", tags)
    except NameTaken:
        raise Fault("ClusterAlreadyExistsFault", f"Cluster {call['ClusterName']} already exists.") from None
    return {"Cluster": described(call, cluster)}


def _check_new(call: Call) -> None:
    """Validate the parameters of a CreateCluster request. Conditions on this machine, such as free ports, are
    not checked. Raises Fault."""
    try:
        check_name(call["ClusterName"])
    except ConfigError as error:
        raise bad_value(str(error)) from None
    if call.get("MultiRegionClusterName"):
        raise Fault("MultiRegionClusterNotFoundFault", "There are no multi-Region clusters here.")
    if call.get("SnapshotArns"):
        raise bad_value("SnapshotArns: use `azimuth snapshot import`, which loads RDB files from S3, too.")
    if call.get("DataTiering"):
        raise bad_combination("DataTiering: the engine keeps all data in memory.")
    if call.service.host and not call.get("TLSEnabled", True):
        raise bad_combination("TLSEnabled: other machines reach the clusters of this service.")
    if "Port" in call.parameters and call["Port"] not in PORTS:
        raise bad_value(f"Port: {call['Port']} must be between {PORTS[0]} and {PORTS[-1]}.")
    if call.get("SnapshotName"):
        found_snapshot(call, call["SnapshotName"])
    _check_size(call.get("NumShards", 1), call.get("NumReplicasPerShard", 1))
    check_settings(call)


def _check_size(shards: int, replicas: int) -> None:
    if not 1 <= shards <= SHARDS_MAX:
        raise (
            Fault(
                "ShardsPerClusterQuotaExceededFault",
                f"NumShards: {shards} must be between 1 and {SHARDS_MAX}.",
            )
            if shards > 0
            else bad_value(f"NumShards: {shards} must be positive.")
        )
    if not 0 <= replicas <= REPLICAS_MAX:
        raise bad_value(f"NumReplicasPerShard: {replicas} must be between 0 and {REPLICAS_MAX}.")
    if shards * (replicas + 1) > NODES_MAX:
        raise Fault("NodeQuotaForClusterExceededFault", f"A cluster has at most {NODES_MAX} nodes.")


def check_settings(call: Call) -> None:
    """Validate the settings that CreateCluster and UpdateCluster share. Raises Fault."""
    node_type, days = call.get("NodeType"), call.get("SnapshotRetentionLimit", 0)
    if node_type is not None and not re.fullmatch(r"db\.[a-z0-9]+\.[a-z0-9]+", node_type):
        raise bad_value(f"NodeType: {node_type[:80]!r} is not a node type; use one like db.r7g.large.")
    if not 0 <= days <= RETENTION_DAYS_MAX:
        raise bad_value(f"SnapshotRetentionLimit: {days} must be between 0 and {RETENTION_DAYS_MAX}.")
    for name, (end, example) in _WINDOWS.items():
        if not re.fullmatch(f"{end}-{end}", call.get(name, example), re.IGNORECASE):
            raise bad_value(f"{name}: {call[name][:80]!r} must be like {example}.")


def found_acl(call: Call, *, tls: bool | None = None, host: str | None = None) -> str:
    """Validate the `ACLName` parameter of an API request, and return it in lower case.

    Raises Fault if the ACL is unknown or unsuitable for the cluster. For example, a cluster that other
    machines can reach must require a login. `tls` says whether the cluster has TLS, and `host` is its
    listening address. Omit both for a cluster that the request creates.
    """
    acl: str = call["ACLName"].lower()
    if acl == OPEN_ACCESS:
        if (call.service.host if host is None else host) not in ("", HOST):
            raise bad_combination(
                f"Other machines reach the cluster, and with {acl} no client has to log in: "
                "name an ACL with users."
            )
        return acl
    listed = call.service.records.resource("acl", acl)
    if listed is None:
        raise Fault("ACLNotFoundFault", f"ACL {acl} not found.")
    if not (call.get("TLSEnabled", True) if tls is None else tls):
        raise bad_combination(f"A cluster without TLS must have the ACL {OPEN_ACCESS}.")
    if not listed["users"]:
        raise Fault("InvalidACLStateFault", f"ACL {acl} has no users, so no client could log in.")
    return acl


def found_snapshot(call: Call, name: str) -> None:
    if find_snapshot(call, name)["Status"] != "available":
        raise Fault("InvalidSnapshotStateFault", f"Snapshot {name} is not available.")


@operation("DeleteCluster", "real")
def delete_cluster(call: Call) -> Answer:
    cluster = found_cluster(call, call["ClusterName"])
    if cluster.status == "deleting":
        raise Fault("InvalidClusterStateFault", f"Cluster {cluster.name} is being deleted already.")
    last = call.get("FinalSnapshotName")
    if last:
        available_cluster(call)
        check_free(call, last)
        remember(call, cluster, last)
    call.service.begin(cluster.name, "delete", {"snapshot": last} if last else {})
    return {"Cluster": described(call, found_cluster(call, cluster.name))}


# -- changing ----------------------------------------------------------------------------------------------


@operation("UpdateCluster", "real")
def update_cluster(call: Call) -> Answer:
    cluster = available_cluster(call)
    check_settings(call)
    details = dict(cluster.record.details)
    work = _wanted_work(call, cluster, details)
    changed = {name: call[name] for name in (*_KEPT, "SnsTopicStatus") if name in call.parameters}
    if not work and len(call.parameters) == 1:
        raise Fault("NoOperationFault", "No modifications were requested.")
    with call.service.records.changing():
        for name, arguments in work[:1]:
            begin_alone(call, cluster, name, arguments)
        for name, arguments in work[1:]:
            call.service.begin(cluster.name, name, arguments)
        call.service.records.set_details(cluster.name, **{**details, **changed})
    return {"Cluster": described(call, found_cluster(call, cluster.name))}


def _wanted_work(call: Call, cluster: Cluster, details: dict[str, Any]) -> list[tuple[str, Answer]]:
    """Translate an UpdateCluster request into background jobs, and return them in execution order.

    Also writes the requested settings into `details`, the cluster's attributes that the API reports.
    """
    work: list[tuple[str, Answer]] = []
    topology = cluster.cache.launcher().topology
    if "Engine" in call.parameters or "EngineVersion" in call.parameters:
        old = engine_of(*details.get("engine", DEFAULT_ENGINE))
        new = engine_of(call.get("Engine"), call.get("EngineVersion"))
        if new.engine == old.engine and "EngineVersion" not in call.parameters:
            new = old
        if new.rank < old.rank:
            raise bad_combination(f"An engine cannot go back from {old.version} to {new.version}.")
        details["engine"] = (new.engine, new.version)
        work.append(("upgrade", {}))
    if "ACLName" in call.parameters:
        details["ACLName"] = found_acl(
            call, tls=bool(cluster.cache.launcher().config.tls), host=topology.nodes[0].host
        )
        work.append(("access", {"acl": details["ACLName"]}))
    if "ParameterGroupName" in call.parameters:
        details["ParameterGroupName"] = call["ParameterGroupName"].lower()
        work.append(("parameters", {"parameters": parameter_values(call, call["ParameterGroupName"])}))
    if "SnapshotRetentionLimit" in call.parameters or "SnapshotWindow" in call.parameters:
        schedule = effective_config(cluster.cache.launcher()).snapshots
        days = call.get("SnapshotRetentionLimit", schedule.retention_days)
        window = call.get("SnapshotWindow", details.get("SnapshotWindow", SNAPSHOT_WINDOW))
        details["SnapshotRetentionLimit"] = days
        work.append(("retention", {"days": days, "daily_at": window[:5]}))
    has = sum(not (node.journal_only or node.joining) for node in topology.shards[0].nodes) - 1
    replicas = call.get("ReplicaConfiguration", {}).get("ReplicaCount", has)
    count = call.get("ShardConfiguration", {}).get("ShardCount", len(topology.shards))
    _check_size(count, replicas)
    if "ReplicaConfiguration" in call.parameters:
        work.append(("replicas", {"count": replicas}))
    if "ShardConfiguration" in call.parameters:
        work.append(("shards", {"count": count}))
    return work


@operation("FailoverShard", "real")
def failover_shard(call: Call) -> Answer:
    cluster = available_cluster(call)
    shard = next((s for s in cluster.cache.launcher().topology.shards if s.id == call["ShardName"]), None)
    if shard is None:
        raise Fault("ShardNotFoundFault", f"Shard {call['ShardName'][:80]} not found in {cluster.name}.")
    if sum(not node.journal_only for node in shard.nodes) < 2:
        raise Fault("TestFailoverNotAvailableFault", f"Shard {shard.id} has no replica that could take over.")
    begin_alone(call, cluster, "failover", {"shard": shard.id})
    call.service.records.add_event("cluster", cluster.name, f"FailoverShard API called for shard {shard.id}")
    return {"Cluster": described(call, found_cluster(call, cluster.name))}


@operation("ListAllowedNodeTypeUpdates", "recorded")
def list_allowed_node_type_updates(call: Call) -> Answer:
    now = found_cluster(call, call["ClusterName"]).record.details.get("NodeType", DEFAULT_NODE_TYPE)
    place = NODE_TYPES.index(now) if now in NODE_TYPES else 0
    return {"ScaleUpNodeTypes": NODE_TYPES[place + 1 :], "ScaleDownNodeTypes": NODE_TYPES[:place]}
