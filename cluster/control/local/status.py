"""The status of a cluster: the replies of all nodes, combined with the state of their processes.

The result has the form of `azimuth status --json`:

    {"name", "cluster_id", "verdict": "ok" | "degraded" | "down", "reason", "stopped", "isolated": [az],
     "unfinished": [{"shard", "description", "finish": command, "undo": command or null}],
     "moves": [{"from", "to", "slots", "phase", "copied_bytes", "total_bytes", "bytes_per_s", "remaining_s"}],
     "shards": [
        {"id", "slots": ["0-5460"], "term", "primary": node id or null, "problem": text or null, "nodes": [
            {"id", "az", "address", "alive", "state", "role", "term", "leader", "commit_offset",
            "applied_offset",
             "lag", "version", "engine", "pid", "engine_pid", "engine_trouble", "uptime_ms", "isolated_from",
            "serving_after_ms", "recovering", "snapshot_index", "snapshot_offset", "log_bytes",
            "installing", "path", "problems", "blocked", "platform", "modules", "modules_not_loaded"}]}]}

* `stopped`: whether `azimuth down` has stopped the cluster. The verdict is then `down`, and nodes are `dead`.
* `unfinished`: the operations that are running or were interrupted. They do not change the verdict.
* `version`: the node's release of Azimuth, or null if the node does not answer.
* `alive`: whether the process exists. Either the launcher started it, or it answers at its address as this
  node of this cluster. In the second case a supervisor started it, and `pid` is null.
* `state`: running, paused, silent (alive but not answering) or dead.
* `role`: as reported by the node (primary, replica, promoting, rebuilding, journal …). The role and the
  offsets are null if the node does not answer.
* `lag`: the bytes that the primary has committed and this engine has not applied.
* `serving_after_ms`: the time from the node's start until it first served.
* `installing`: the fraction of a snapshot received from a peer, or null if there is no download.
* `loaded_bytes`: how much of its snapshot the engine has read.
* `recovering`: whether the node lost its disk and may not vote yet.
* `path`: how simple commands are executed, "native" (in C) or "python". The replies are the same.
* `problems`: faults that an answering node reports, such as failing snapshots.
* `blocked`: whether a script keeps the engine from serving.
* `platform`: the operating system and processor architecture of the engine, or null if they are unknown.
* `modules`: the version of each module in the engine. `modules_not_loaded` names those that the node has,
  but that wait for other nodes.
* `verdict`: `down` if some shard serves no writes, `degraded` if all serve but a member is missing or has a
  problem, and otherwise `ok`. It is never `ok` unless the listed shards own all slots, the data are
  complete, and the cluster could lose a zone and start again. `reason` explains the verdict.

A cluster that follows another server has the field `replication` (migration/commands/report.py).
A cluster with regions has further fields, which are described at the end of this file.
"""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from azimuth.cluster.az.regions import region_risks
from azimuth.cluster.az.topology import NodeSpec, ShardSpec, SlotRange, Topology, placement_risk
from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.processes import ProcessRef, is_stopped
from azimuth.cluster.control.modules import add_module_status
from azimuth.cluster.errors import ConfigError, counted
from azimuth.cluster.migration.commands.report import migration_for_status
from azimuth.cluster.migration.completeness import UNFINISHED_RESTORE
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.bootstrap import why_majority_lost, why_not_formed, why_not_recovering
from azimuth.cluster.operations.cluster_status import primary_of
from azimuth.cluster.operations.find_unfinished import unfinished_operations
from azimuth.cluster.operations.node_status import SERVING_ROLES, NodeStatus, ServingState
from azimuth.cluster.operations.progress import CopyProgress
from azimuth.cluster.operations.settings import effective_topology
from azimuth.cluster.operations.shard_members import ShardMembers, reported_members
from azimuth.cluster.operations.slot_ranges import complement_ranges
from azimuth.cluster.runtime.delayed_start import describe_delay
from azimuth.cluster.runtime.pb.admin_pb2 import RunningMove
from azimuth.cluster.shard.routing.slots import parse_slot_range
from azimuth.cluster.system.config import check_exposure, check_survives_a_zone
from azimuth.cluster.types import NodeId, ShardId

OFFSET_ANSWER_S = 0.02
STOPPED = "the cluster is stopped, and `azimuth up` starts it"


@dataclass(frozen=True, slots=True)
class PolledStatus:
    """The result of polling all nodes of a cluster once."""

    topology: Topology
    running: dict[NodeId, ProcessRef]
    held: set[NodeId]  # paused
    answers: dict[NodeId, NodeStatus]
    start_delays: dict[NodeId, str]  # why each node that waits for an outside service has not started

    @property
    def members(self) -> list[ShardMembers]:
        """The members of each shard whose leader has reported them."""
        reported = (reported_members(self.topology, shard.id, self.answers) for shard in self.topology.shards)
        return [members for members in reported if members is not None]


def collect(launcher: Launcher, admin: AdminClient) -> dict[str, Any]:
    """Poll the cluster and return its status as `azimuth status --json` prints it. Raises ConfigError if
    there is no cluster."""
    return describe(launcher, poll_status(launcher, admin))


def poll_status(launcher: Launcher, admin: AdminClient) -> PolledStatus:
    """Poll the process state and the status of every node. Paused nodes are not called."""
    topology = effective_topology(launcher)
    running = launcher.running()
    held = {node for node, ref in running.items() if is_stopped(ref)}
    asked = [node.id for node in topology.nodes if node.id not in held]
    answers = ask(topology, admin, asked)
    # A status request makes a node fetch its engine's applied offset, but the reply holds the previous value.
    # So poll again if a node lags, and also if a live node did not answer.
    lag = any(it.engine_pid and it.applied_offset < it.commit_offset for it in answers.values())
    if lag:
        time.sleep(OFFSET_ANSWER_S)
    if lag or any(node in running and node not in answers for node in asked):
        answers = ask(topology, admin, [node for node in asked if node in answers or node in running])
    return PolledStatus(topology, running, held, answers, dict(admin.start_delays))


def describe(launcher: Launcher, seen: PolledStatus) -> dict[str, Any]:
    """Convert a poll result to the form that `azimuth status --json` prints."""
    topology = seen.topology
    shards = [describe_shard(shard, seen.running, seen.held, seen.answers) for shard in topology.shards]
    for spec, shard in zip(topology.shards, shards, strict=True):
        shard["problem"] = shard_problem(launcher, spec, seen.answers)
        for node in shard["nodes"]:
            if node["state"] != "paused" and (reason := seen.start_delays.get(node["id"])):
                node |= {"alive": True, "state": "silent", "problems": [describe_delay(reason)]}
            elif node["state"] == "silent" and (delay := launcher.why_start_is_delayed(node["id"])):
                node["problems"].append(delay)
    add_module_status(shards, seen.answers)
    isolated = list(launcher.state().isolated)
    verdict, reason = judge(shards, isolated)
    if was_stopped := _was_stopped(launcher, shards):
        reason = "; ".join([STOPPED, *(shard["problem"] for shard in shards if shard["problem"])])
    if verdict != "down" and (missing := ", ".join(map(str, unowned_slots(shards)))):
        others = "" if verdict == "ok" else f"; {reason}"
        if any(it.shards_known > len(shards) for it in seen.answers.values()):
            verdict = "down"
            reason = (
                f"slots {missing} are in a shard that cluster.toml lacks: run `azimuth node sync`{others}"
            )
        else:  # the old owner reports the end of a slot move before the new owner does
            verdict = "degraded"
            reason = f"no shard reports slots {missing}, which may be moving{others}"
    if risks := "; ".join(survival_risks(launcher, seen.members)):
        verdict, reason = ("degraded", risks) if verdict == "ok" else (verdict, f"{reason}; {risks}")
    migration = migration_for_status({it["id"]: seen.answers.get(it["primary"]) for it in shards})
    incomplete = UNFINISHED_RESTORE if launcher.half_restored else (migration or {}).get("incomplete_data")
    verdict, reason = with_incomplete_data(verdict, reason, incomplete)
    overview = {
        "name": topology.name,
        "cluster_id": topology.cluster_id,
        "verdict": verdict,
        "reason": reason,
        "stopped": was_stopped,
        "isolated": isolated,
        "half_restored": bool(launcher.half_restored),
        "plain": launcher.config.plain,
        "unfinished": [asdict(operation) for operation in unfinished_operations(launcher, seen.answers)],
        "moves": [_describe_move(it.shard, it.move) for it in seen.answers.values() if it.move is not None],
        "shards": shards,
    }
    if migration:
        overview["replication"] = migration
    if not topology.regions:
        return overview
    working = {
        node["id"]
        for shard in shards
        for node in shard["nodes"]
        if node["role"] in SERVING_ROLES and not node["recovering"] and node["az"] not in isolated
    }
    return with_regions(overview, topology, working, launcher.config.raft.round_trip_ms)


def survival_risks(launcher: Launcher, shards: Sequence[ShardMembers]) -> list[str]:
    """Return the reasons why the cluster could not lose a zone or start again, even if all the nodes in
    cluster.toml are healthy. Risks that cluster.toml allows are left out."""
    config, risks = launcher.saved_config, []
    for members in shards:
        shard, voters = members.leader.shard, members.membership.voters
        if unknown := sorted(node for node in voters if members.topology.find(node) is None):
            risks.append(f"cluster.toml lacks {', '.join(unknown)}: run `azimuth node sync`")
        elif not config.allow_unsafe_placement and (
            risk := placement_risk(config.topology.regions, members.voters)
        ):
            risks.append(f"shard {shard}: {risk}: run `azimuth replica add {shard}`")
    try:
        check_survives_a_zone(config, launcher.config_path)
        check_exposure(config, launcher.config_path)
    except ConfigError as error:
        risks.append(f"nodes could not start again from {error}")
    return risks


def _was_stopped(launcher: Launcher, shards: Sequence[Mapping[str, Any]]) -> bool:
    """Return whether no node runs because a command has stopped them all. A supervisor's nodes may have
    stopped for any reason."""
    nodes = [node for shard in shards for node in shard["nodes"]]
    return launcher.state().is_stopped and not any(
        node["alive"] or launcher.is_supervised(node["id"]) for node in nodes
    )


def with_incomplete_data(verdict: str, reason: str, incomplete: str | None) -> tuple[str, str]:
    """Return the `verdict` and its `reason` for a cluster whose data lack a part for the reason `incomplete`,
    if any. Such a cluster is never ok, because its backups fail `verify`."""
    if not incomplete:
        return verdict, reason
    problem = f"the data are incomplete ({incomplete}), so backups do not verify"
    return ("degraded", problem) if verdict == "ok" else (verdict, f"{reason}; {problem}")


def unowned_slots(shards: Sequence[Mapping[str, Any]]) -> list[SlotRange]:
    """Return the slot ranges that none of `shards` owns. Each shard is as in `azimuth status --json`."""
    return complement_ranges(parse_slot_range(text) for shard in shards for text in shard["slots"])


def shared_host_warnings(topology: Topology) -> list[str]:
    """Return a warning for each host that runs several zones of one shard in a multi-host cluster.

    `shard add` of version 0.2.0 created such shards. Host names are compared without DNS lookups.
    """
    if len({node.host.lower() for node in topology.nodes}) == 1:
        return []
    groups: dict[tuple[str, str], list[NodeSpec]] = {}
    for node in topology.nodes:
        groups.setdefault((node.shard, node.host.lower()), []).append(node)
    return [
        f"shard {shard} has the zones {', '.join(zones)} on one host, {host}, and may not survive its loss: "
        "move each misplaced node to a host of its zone with `azimuth node replace NODE --host HOST`"
        for (shard, host), nodes in groups.items()
        if len(zones := sorted({node.az for node in nodes})) > 1
    ]


def mixed_platform_warnings(shards: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return a warning for each shard whose engines run on different platforms. Each shard is as in
    `azimuth status --json`."""
    return [
        f"shard {shard['id']} runs on {' and '.join(platforms)}, whose computed floats can differ, so those "
        "nodes refuse each other: move them to one platform with `azimuth node replace NODE --host HOST`"
        for shard in shards
        if len(platforms := sorted({node.get("platform") for node in shard["nodes"]} - {None})) > 1
    ]


def shard_problem(launcher: Launcher, shard: ShardSpec, answers: Mapping[NodeId, NodeStatus]) -> str | None:
    """Return a message if `shard` has not bootstrapped or has lost too many of its disks, otherwise None.
    `answers` holds the nodes' status replies."""
    if launcher.config.durability == "async":
        return None
    problem = why_not_formed(shard, answers, launcher.first_start(shard.id))
    problem = problem or why_not_recovering(shard, answers) or why_majority_lost(shard, answers)
    return None if problem is None else problem.text


def judge(shards: Sequence[Mapping[str, Any]], isolated: Sequence[str]) -> tuple[str, str]:
    """Return the cluster's health ("ok", "degraded" or "down") and a text with the reason. `shards` holds
    each shard's status as in `azimuth status --json`, and `isolated` the zones whose links are cut."""
    unserved = [shard["id"] for shard in shards if not shard["primary"]]
    nodes = [node for shard in shards for node in shard["nodes"]]
    lacking = [node for node in nodes if node["role"] not in SERVING_ROLES]
    zones = sorted({node["az"] for node in nodes})
    lost = [az for az in zones if all(node in lacking for node in nodes if node["az"] == az)]
    symptoms = [f"no primary in shard {', '.join(unserved)}"] if unserved else []
    symptoms += [f"{az} is {_state_of([node for node in lacking if node['az'] == az])}" for az in lost]
    symptoms += [f"{node['id']} is {_state_of([node])}" for node in lacking if node["az"] not in lost]
    symptoms += [
        f"{node['id']} may not vote yet"
        for shard in shards
        for node in shard["nodes"]
        if node.get("recovering") and node not in lacking and (shard["primary"] or not shard.get("problem"))
    ]
    symptoms += [f"{az} is isolated" for az in isolated]
    causes = [shard["problem"] for shard in shards if shard.get("problem")] + _node_problems(nodes)
    is_blocked = any(node.get("blocked") and node["role"] == ServingState.PRIMARY for node in nodes)
    if not symptoms and not causes:
        return "ok", f"all serve: {counted(len(nodes), 'node')} in {counted(len(shards), 'shard')}"
    reason = "; ".join(filter(None, [", ".join(symptoms), *causes]))
    return "down" if unserved or is_blocked else "degraded", reason


def _node_problems(nodes: Sequence[Mapping[str, Any]]) -> list[str]:
    """Return one line for each distinct problem that `nodes` report, in the form "node, node: problem"."""
    affected: dict[str, list[str]] = {}
    for node in nodes:
        for problem in node.get("problems", ()):
            affected.setdefault(problem, []).append(node["id"])
    return [f"{', '.join(names)}: {problem}" for problem, names in affected.items()]


def _state_of(nodes: Sequence[Mapping[str, Any]]) -> str:
    """Return the role or state that all `nodes` share, or a general phrase if they differ."""
    states = {node["role"] or node["state"] for node in nodes}
    return states.pop() if len(states) == 1 else "unhealthy"


def has_caught_up(shards: Sequence[Mapping[str, Any]], targets: dict[str, int]) -> bool:
    """Return whether all nodes serve and all replicas have reached their shard's target offset.

    `targets` maps each shard to that offset. The caller passes an empty dict at first, and this function
    fills it with the primaries' current commit offsets. Passing the same dict again keeps the targets fixed
    while writes continue.
    """
    for shard in shards:
        offsets = {node["id"]: node["commit_offset"] for node in shard["nodes"]}
        if shard["primary"]:
            targets.setdefault(shard["id"], offsets[shard["primary"]])
    return all(
        shard["primary"]
        and node["role"] in SERVING_ROLES
        and (node["role"] == ServingState.JOURNAL or node["applied_offset"] >= targets[shard["id"]])
        for shard in shards
        for node in shard["nodes"]
    )


def describe_shard(
    shard: ShardSpec,
    running: dict[NodeId, ProcessRef],
    held: set[NodeId],
    answers: dict[NodeId, NodeStatus],
) -> dict[str, Any]:
    own = {node.id: answers[node.id] for node in shard.nodes if node.id in answers}
    primary = primary_of(own.values())
    committed = None if primary is None else primary.commit_offset
    return {
        "id": shard.id,
        "slots": owned_slots(shard, primary, own),
        "term": max((answer.term for answer in own.values()), default=None),
        "primary": None if primary is None else primary.node,
        "nodes": [
            describe_node(node, running.get(node.id), node.id in held, own.get(node.id), committed)
            for node in shard.nodes
        ],
    }


def owned_slots(
    shard: ShardSpec, primary: NodeStatus | None, answers: Mapping[NodeId, NodeStatus]
) -> list[str]:
    """Return the shard's slot ranges as reported by its primary, or else by any of its nodes, or else as
    configured."""
    order = sorted(answers.values(), key=lambda it: (it is not primary, it.node))
    reported = (list(it.slots) for it in order if it.slots is not None)
    return next(reported, [str(slots) for slots in shard.slots])


def describe_node(
    node: NodeSpec,
    process: ProcessRef | None,
    held: bool,
    answer: NodeStatus | None,
    committed: int | None,
) -> dict[str, Any]:
    if held:
        state = "paused"
    elif answer is not None:
        state = "running"
    else:
        state = "dead" if process is None else "silent"
    described: dict[str, Any] = {
        "id": node.id,
        "az": node.az,
        "address": "{}:{}".format(*node.client_address),
        "alive": state != "dead",
        "state": state,
        "pid": process.pid if process is not None else None,
        "role": None,
        "term": None,
        "leader": None,
        "commit_offset": None,
        "applied_offset": None,
        "lag": None,
        "version": None,
        "engine": None,
        "platform": None,
        "engine_pid": None,
        "engine_trouble": None,
        "uptime_ms": None,
        "isolated_from": [],
        "path": None,
        "serving_after_ms": None,
        "recovering": False,
        "snapshot_index": None,
        "snapshot_offset": None,
        "log_bytes": None,
        "installing": None,
        "loaded_bytes": None,
        "problems": [],
        "blocked": False,
    }
    if answer is not None:
        total = answer.installing_total
        described |= {
            "role": answer.serving.value,
            "term": answer.term,
            "leader": answer.leader or None,
            "commit_offset": answer.commit_offset,
            "applied_offset": answer.applied_offset,
            "lag": None if committed is None else max(0, committed - answer.applied_offset),
            "version": answer.version,
            "engine": answer.engine_version or None,
            "platform": answer.engine_platform or None,
            "engine_pid": answer.engine_pid or None,
            "engine_trouble": answer.engine_trouble or None,
            "uptime_ms": answer.uptime_ms,
            "isolated_from": list(answer.isolated_from),
            "path": {True: "native", False: "python", None: None}[answer.native],
            "problems": list(answer.problems),
            "blocked": answer.blocked,
            "loaded_bytes": answer.engine_loaded_bytes,
            "serving_after_ms": answer.serving_after_ms or None,
            "recovering": answer.recovering,
            "snapshot_index": answer.snapshot_index,
            "snapshot_offset": answer.snapshot_offset,
            "log_bytes": answer.log_bytes,
            "installing": round(answer.installing_bytes / total, 3) if total else None,
        }
    if node.journal_only:
        described |= {"address": None, "applied_offset": None, "lag": None}
    return described


def _describe_move(source: str, move: RunningMove) -> dict[str, Any]:
    copy = CopyProgress(move.copied_bytes, move.total_bytes, move.bytes_per_s)
    names = {"from": source, "to": move.to_shard, "slots": list(move.slots), "phase": move.phase}
    return {**names, **copy._asdict(), "remaining_s": copy.remaining_s}


# -- the fields of a cluster with regions --------------------------------------------------------------------
# * `region`, for each node.
# * `regions`: a list of `{"name", "azs", "preferred", "state", "primaries"}`. `state` is `up` if all nodes of
#   the region work, `down` if none does, and otherwise `degraded`.
# * `round_trip_ms`: as stated in cluster.toml.
# * `survives_region_loss`: whether every shard would keep serving if any one region failed now. Nodes that do
#   not work at the moment count as lost already.
# * `region_risks`: one sentence for each loss that the cluster would not survive, with the remedy.


def with_regions(
    overview: dict[str, Any], topology: Topology, working: Collection[NodeId], round_trip_ms: int
) -> dict[str, Any]:
    """Add the fields about regions to the status `overview`, and return it. `working` holds the nodes that
    could vote and serve now."""
    regions = topology.regions
    for shard in overview["shards"]:
        for node in shard["nodes"]:
            node["region"] = regions.of(node["az"])
    primaries = {shard["primary"] for shard in overview["shards"]}
    described = []
    for name in regions.names:
        nodes = [node.id for node in topology.nodes_in_region(name)]
        up = sum(node in working for node in nodes)
        described.append(
            {
                "name": name,
                "azs": list(regions.named(name).azs),
                "preferred": name == regions.preferred,
                "state": "up" if up == len(nodes) else "degraded" if up else "down",
                "primaries": len(primaries.intersection(nodes)),
            }
        )
    risks = describe_risks(topology, working)
    return overview | {
        "regions": described,
        "round_trip_ms": round_trip_ms,
        "survives_region_loss": not risks,
        "region_risks": risks,
    }


def describe_risks(topology: Topology, working: Collection[NodeId]) -> list[str]:
    """Return a sentence for each region whose loss would stop shards while only `working` nodes work. Shards
    with the same cause share a sentence."""
    regions = topology.regions
    affected: dict[tuple[str, str, str], list[ShardId]] = {}
    for shard in topology.shards:
        voters = [node for node in shard.nodes if not node.joining]
        misplaced = {risk.region: risk.remedy for risk in region_risks(regions, voters, len(voters))}
        for risk in region_risks(regions, [node for node in voters if node.id in working], len(voters)):
            away = {regions.of(node.az) for node in voters if node.id not in working} - {risk.region}
            remedy = misplaced.get(risk.region) or f"bring back its nodes in {' and '.join(sorted(away))}"
            affected.setdefault((risk.region, risk.reason, remedy), []).append(shard.id)
    return [
        f"would not survive the loss of region {region}: shard {', '.join(shards)}: {reason}; {remedy}"
        for (region, reason, remedy), shards in affected.items()
    ]
