"""Keeps the console from showing nodes that a job starts or stops on purpose as an outage.

Such a node gets the field `planned`, which is "starting" or "stopping". The verdict then covers only the
other nodes, so a real failure during the job is still shown. If they are healthy, the verdict is "working".
"""

from typing import Any, Final

from azimuth.cluster.control.local.status import PolledStatus, judge
from azimuth.cluster.operations.node_status import SERVING_ROLES
from azimuth.cluster.service.records import Job

_ALL_NODES: Final = {"create": "starting", "start": "starting", "stop": "stopping", "delete": "stopping"}


def allow_for_planned_work(cluster: dict[str, Any], seen: PolledStatus, job: Job | None) -> None:
    """Adjust `cluster`, a status as in `azimuth status --json`, to the `job` that is running on it."""
    if job is None or cluster["verdict"] == "ok":
        return
    shards = cluster["shards"]
    nodes = [node for shard in shards for node in shard["nodes"]]
    if job.work in _ALL_NODES:
        state, affected, others = _ALL_NODES[job.work], nodes, []
    elif job.work == "shards":
        state = "starting" if job.arguments["count"] >= len(shards) else "stopping"
        affected = [node for shard in shards if not shard["slots"] for node in shard["nodes"]]
        others = [shard for shard in shards if shard["slots"]]
    elif job.work == "replicas":
        joining = {node.id for node in seen.topology.nodes if node.joining}
        voters = {members.leader.shard: members.membership.voters for members in seen.members}
        removed = {it.id for it in seen.topology.nodes if it.id not in voters.get(it.shard, [it.id])}
        state = "starting" if joining else "stopping"
        affected = [node for node in nodes if node["id"] in joining | removed]
        others = [it | {"nodes": [node for node in it["nodes"] if node not in affected]} for it in shards]
    else:
        return
    missing = [node for node in affected if node["role"] not in SERVING_ROLES and node["state"] != "paused"]
    for node in missing:
        node["planned"] = state
    verdict, reason = judge(others, cluster["isolated"])
    if verdict == "ok":
        subject = "the cluster is " + state if job.work in _ALL_NODES else f"{job.work} are being changed"
        verdict, reason = "working", f"{subject}: {len(nodes) - len(missing)} of {len(nodes)} nodes serve"
    cluster |= {"verdict": verdict, "reason": reason}
