"""The snapshot operations of the API. The store is the source of truth, and a record adds the cluster's
settings."""

from typing import Any, Final

from azimuth.cluster.backups.commands.catalog import SnapshotSet, check_name, delete_set, list_sets
from azimuth.cluster.backups.commands.locations import open_repository
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.service.api.call import Answer, Call, available_cluster, begin_alone, operation
from azimuth.cluster.service.api.engines import DEFAULT_ENGINE
from azimuth.cluster.service.api.faults import Fault, bad_value
from azimuth.cluster.service.api.model import at, tags_of
from azimuth.cluster.service.kms_keys import key_of, provider_for_key
from azimuth.cluster.service.operations import SNAPSHOTS, replica_count
from azimuth.cluster.service.registry import Cluster

_CONFIGURATION: Final = (
    "Description", "NodeType", "MaintenanceWindow", "SnapshotWindow", "SubnetGroupName", "ParameterGroupName",
)  # fmt: skip


def _stored(call: Call) -> dict[str, SnapshotSet]:
    if not call.service.snapshots.is_dir():
        return {}
    return {each.name: each for each in list_sets(open_repository(str(call.service.snapshots))).sets}


def _under_way(call: Call) -> set[str]:
    jobs = call.service.records.jobs(unfinished=True, last=-1)
    return {str(job.arguments["snapshot"]) for job in jobs if job.work in ("snapshot", "copy", "delete")
            and job.arguments.get("snapshot") and not job.arguments.get("to")}  # fmt: skip


def snapshots(call: Call, *, detail: bool = False) -> list[Answer]:
    """Return all stored and in-progress snapshots, sorted by name. A failed snapshot is not listed; an event
    gives the reason."""
    under_way = _under_way(call)  # first, or a snapshot that completes in between would be missed
    stored, recorded = _stored(call), call.service.records.resources("snapshot")
    return [
        # Report "creating" until the job ends: a client that waited for the snapshot expects its cluster to
        # be available.
        _answer(
            call, name, None if name in under_way else stored[name], recorded.get(name, {}), detail=detail
        )
        for name in sorted(stored.keys() | under_way)
    ]


def find(call: Call, name: str) -> Answer:
    """Return the API's `Snapshot` structure for `name`. Raises Fault if there is no such snapshot."""
    for snapshot in snapshots(call, detail=True):
        if snapshot["Name"] == name:
            return snapshot
    raise Fault("SnapshotNotFoundFault", f"Snapshot {name[:80]} not found.")


def _answer(
    call: Call, name: str, stored: SnapshotSet | None, record: dict[str, Any], *, detail: bool
) -> Answer:
    configuration = dict(record.get("configuration", {}))
    if stored is not None:
        configuration.setdefault("Name", stored.cluster_name)
        configuration["NumShards"] = len(stored.pieces)
        if detail:
            configuration["Shards"] = [
                {
                    "Name": piece.snapshot.shard,
                    "Configuration": {
                        "Slots": ",".join(piece.snapshot.slots),
                        "ReplicaCount": record.get("replicas"),
                    },
                    "Size": f"{piece.snapshot.size / 1e6:.1f} MB",
                    "SnapshotCreationTime": at(piece.snapshot.created_ms or stored.created_ms),
                }
                for piece in stored.pieces
            ]
    return {
        "Name": name,
        "Status": "available" if stored is not None else "creating",
        "Source": "automated" if stored is not None and stored.automatic else "manual",
        "KmsKeyId": key_of(stored.key.provider) if stored and stored.key else record.get("KmsKeyId"),
        "ARN": call.arn("snapshot", name),
        "ClusterConfiguration": configuration,
        "DataTiering": "false",
    }


def check_free(call: Call, name: str, *, is_here: bool = True) -> None:
    """Raise Fault if the snapshot name `name` is invalid or already taken.

    Pass `is_here=False` for a snapshot that goes to an external store. Then only validity is checked.
    """
    try:
        check_name(name)
    except ConfigError as error:
        raise bad_value(str(error)) from None
    if is_here and (name in _under_way(call) or name in _stored(call)):
        raise Fault("SnapshotAlreadyExistsFault", f"Snapshot {name} already exists.")


def encryption_of(call: Call) -> str | None:
    """Return the local key file that emulates the request's `KmsKeyId`, as `file:PATH`. Returns None if the
    request has no `KmsKeyId`."""
    if not (key_id := call.get("KmsKeyId")):
        return None
    used = [launcher.config.encryption for launcher in call.service.launchers()]
    used += [each.key.provider for each in _stored(call).values() if each.key]
    try:
        return provider_for_key(key_id, used)
    except ConfigError as error:
        raise bad_value(str(error)) from None


def remember(call: Call, cluster: Cluster, name: str) -> None:
    """Store the cluster's current settings and the request's tags with the snapshot `name`, so that the API
    can report them later."""
    details, launcher = cluster.record.details, cluster.cache.launcher()
    engine, version = details.get("engine", DEFAULT_ENGINE)
    record = {
        "configuration": {
            **{key: details[key] for key in _CONFIGURATION if details.get(key) is not None},
            "Name": cluster.name,
            "Engine": engine,
            "EngineVersion": version,
            "Port": launcher.topology.nodes[0].port,
            "SnapshotRetentionLimit": effective_config(launcher).snapshots.retention_days,
            "NumShards": len(launcher.topology.shards),
        },
        "replicas": replica_count(launcher, launcher.topology.shards[0].id),
        "KmsKeyId": call.get("KmsKeyId") or key_of(launcher.config.encryption),
    }
    call.service.records.put_resource("snapshot", name, record)
    call.service.records.put_resource("tags", f"snapshot/{name}", tags_of(call.parameters))


@operation("CreateSnapshot", "real")
def create_snapshot(call: Call) -> Answer:
    name = call["SnapshotName"]
    cluster, encryption = available_cluster(call), encryption_of(call)
    with call.service.records.changing():
        check_free(call, name)
        remember(call, cluster, name)
        begin_alone(call, cluster, "snapshot", {"snapshot": name, "encryption": encryption})
        return {"Snapshot": find(call, name)}


@operation("CopySnapshot", "real")
def copy_snapshot(call: Call) -> Answer:
    """Start copying a snapshot. `TargetBucket` is an S3 bucket, as for `azimuth snapshot copy --to
    s3://…`."""
    source, name, bucket = call["SourceSnapshotName"], call["TargetSnapshotName"], call.get("TargetBucket")
    encryption = encryption_of(call)
    with call.service.records.changing():
        if find(call, source)["Status"] != "available":
            raise Fault("InvalidSnapshotStateFault", f"Snapshot {source} is not available.")
        check_free(call, name, is_here=not bucket)
        record = call.service.records.resource("snapshot", source) or {}
        record["KmsKeyId"] = call.get("KmsKeyId") or record.get("KmsKeyId")
        if not bucket:
            call.service.records.put_resource("snapshot", name, record)
            call.service.records.put_resource("tags", f"snapshot/{name}", tags_of(call.parameters))
        to = f"s3://{bucket}" if bucket else None
        wanted = {"source": source, "snapshot": name, "to": to, "encryption": encryption}
        call.service.begin(SNAPSHOTS, "copy", wanted)
    return {"Snapshot": _answer(call, name, None, record, detail=False)}


@operation("DeleteSnapshot", "real")
def delete_snapshot(call: Call) -> Answer:
    name = call["SnapshotName"]
    found = find(call, name)
    if found["Status"] != "available":
        raise Fault("InvalidSnapshotStateFault", f"Snapshot {name} is not available.")
    delete_set(open_repository(str(call.service.snapshots)), name)
    with call.service.records.changing():
        call.service.records.remove_resource("snapshot", name)
        call.service.records.remove_resource("tags", f"snapshot/{name}")
    return {"Snapshot": {**found, "Status": "deleting"}}


@operation("DescribeSnapshots", "real")
def describe_snapshots(call: Call) -> Answer:
    name, cluster, source = (call.get(key) for key in ("SnapshotName", "ClusterName", "Source"))
    if name is not None:
        return {"Snapshots": [find(call, name)]}
    found = snapshots(call, detail=bool(call.get("ShowDetail")))
    if cluster is not None:
        found = [each for each in found if each["ClusterConfiguration"].get("Name") == cluster.lower()]
    if source is not None:
        wanted = {"system": "automated", "user": "manual"}.get(source, source)
        found = [each for each in found if each["Source"] == wanted]
    return {"Snapshots": found}
