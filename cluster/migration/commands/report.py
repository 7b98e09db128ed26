"""Combines the shards' states into the report of `azimuth replication status`.

The report has the form of `azimuth replication status --json`:

    {"state", "id", "source", "started_at", "reason", "caught_up", "lag_bytes", "lag_ms", "copied", "eta_s",
     "incomplete_data", "shards": [{"id", "primary", "state", "reason", "sources": [
        {"name", "slots", "address", "phase", "offset", "source_offset", "lag_bytes", "lag_ms", "copied",
         "copied_bytes", "eta_s", "copies", "copy_reason", "problem", "omissions"}]}]}

* `state`: `none`, `copying`, `following`, `promoted` or `cancelled`; or one that `reason` explains:
  `interrupted` (a link is down or a shard has no primary, and the nodes retry), `stopped` (something cannot
  be applied), `incomplete` (a command has not reached all shards).
* `lag_bytes`: how much of the source's stream is not committed here. `lag_ms` is the age of the oldest such
  write. Both are null while they are unknown. At the top level they are those of the slowest shard.
* `copied`: the fraction of the full copy that is done. `eta_s` estimates the time for the rest.
* `incomplete_data`: why the cluster lacks a part of the source's data, such as an unfinished copy; or null.
  It outlasts the migration, until the operator accepts the data. An unfinished restore sets it too.
* `caught_up`: whether every write that the source had made when the report was requested is committed here.
"""

from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime
from statistics import fmean
from typing import Any, Final

from azimuth.cluster.migration.completeness import why_ended_incomplete, why_incomplete
from azimuth.cluster.migration.process.config import parse_address
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.operations.node_status import ACTIVE, NodeStatus
from azimuth.cluster.operations.progress import duration_text
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import ShardId

Report = dict[str, Any]
Primaries = Mapping[ShardId, NodeStatus | None]  # None: the shard has no primary
ENDED: Final = ("promoted", "cancelled")
Goals = Mapping[str, ServerInfo]  # the state of each source shard's primary, by its slots
ESTIMATE_FROM: Final = 0.01  # the copied fraction from which the rest is estimated
MARK_REMOVAL: Final = "a restore succeeds, or you run `azimuth replication cancel --accept-incomplete`"


def goals_of(source: admin_pb2.SourceReply) -> Goals:
    """Return the state of the servers that take the source's writes. Omits those that could not be read."""
    return {
        server.slots: ServerInfo(parse_address(server.primary_address), server.primary_info)
        for server in source.servers
        if server.primary_info
    }


def source_problem(source: admin_pb2.SourceReply) -> str:
    """Return why the state of some primary of the source is unknown, or ""."""
    return source.reason or next(filter(None, (server.primary_problem for server in source.servers)), "")


def incomplete_reason(status: admin_pb2.ReplicationStatus) -> str:
    """Return why the data of the shard with `status` are incomplete, or ""."""
    if status.state not in ACTIVE:
        return why_ended_incomplete(status.reason)
    return why_incomplete(status.reason, (source.name for source in status.sources if not source.has_copy))


def migration_for_status(primaries: Primaries) -> Report | None:
    """Return the report for `azimuth status`, or None if no shard is known to follow a source or to have
    kept incomplete data."""
    known = [status.replication for status in primaries.values() if status is not None]
    return describe(primaries) if any(it.state in ACTIVE or incomplete_reason(it) for it in known) else None


def describe(primaries: Primaries, goals: Goals | None = None, problem: str = "") -> Report:
    """Combine the statuses of the shards' primaries into a report.

    The lag is measured against `goals` if they are given, and otherwise against the offsets that the
    primaries have last read from the source. `problem` says why some goals are missing.
    """
    known = [status.replication for status in primaries.values() if status is not None]
    newest = max(
        (it for it in known if it.url),  # the record of a restore has no source
        key=lambda it: (it.state in ACTIVE, it.started_ms),
        default=admin_pb2.ReplicationStatus(),
    )
    shards = [_describe_shard(shard, status, newest.id, goals) for shard, status in primaries.items()]
    sources = [source for shard in shards for source in shard["sources"]]
    state, reason = _overall_state(shards, sources, problem)
    is_running = state in ("following", "copying", "interrupted") and all(it["primary"] for it in shards)
    lag_bytes = _largest(total(it["lag_bytes"] for it in shard["sources"]) for shard in shards)
    started = datetime.fromtimestamp(newest.started_ms // 1000, UTC).isoformat().replace("+00:00", "Z")
    return {
        "state": state,
        "id": newest.id or None,
        "source": newest.url or None,
        "started_at": started if newest.id else None,
        "reason": reason or None,
        "caught_up": state == "following" and lag_bytes == 0,
        "lag_bytes": lag_bytes if is_running else None,
        "lag_ms": _largest(source["lag_ms"] for source in sources) if is_running else None,
        "copied": round(fmean(source["copied"] for source in sources), 3) if sources else None,
        "eta_s": _largest(source["eta_s"] for source in sources) if state == "copying" else None,
        "incomplete_data": next(filter(None, map(incomplete_reason, known)), None),
        "shards": shards,
    }


def _describe_shard(
    shard: ShardId, primary: NodeStatus | None, migration: str, goals: Goals | None
) -> Report:
    if primary is None:
        return {"id": shard, "primary": None, "state": None, "reason": None, "sources": []}
    status = primary.replication
    if not migration or (status.id != migration and status.state not in ACTIVE):
        status = admin_pb2.ReplicationStatus(state="none")
    return {
        "id": shard,
        "primary": primary.node,
        "state": status.state,
        "reason": status.reason or None,
        "sources": [_describe_source(source, goals) for source in status.sources],
    }


def _describe_source(source: admin_pb2.SourceProgress, goals: Goals | None) -> Report:
    source_offset = source.source_offset if source.HasField("source_offset") else None
    if goals is not None:
        goal = goals.get(source.slots)
        source_offset = (
            goal.offset if goal is not None and goal.continues(source.replication_id, source.offset) else None
        )
    is_copying = source.phase in ("waiting", "copying", "replacing") or not source.has_copy
    lag_bytes = None if is_copying or source_offset is None else max(0, source_offset - source.offset)
    lag_ms = source.lag_ms if source.HasField("lag_ms") else None
    copied = min(source.copied_fraction, 0.999) if is_copying else 1.0
    has_estimate = copied >= ESTIMATE_FROM
    return {
        "name": source.name,
        "slots": source.slots.split(","),
        "address": source.address or None,
        "phase": source.phase or None,
        "offset": source.offset if source.has_copy else None,
        "source_offset": source_offset,
        "lag_bytes": lag_bytes,
        "lag_ms": 0 if lag_bytes == 0 else lag_ms,
        "copied": round(copied, 3),
        "copied_bytes": source.copied_bytes,
        "eta_s": round(source.copy_ms / 1000 * (1 - copied) / copied) if has_estimate else None,
        "copies": source.copies,
        "copy_reason": source.copy_reason or None,
        "problem": source.problem or None,
        "omissions": list(source.omissions),
    }


def _overall_state(shards: Sequence[Report], sources: Sequence[Report], problem: str) -> tuple[str, str]:
    """Return the migration's state, and the reason for it."""
    states = {shard["state"] for shard in shards} - {None}
    if stopped := [shard for shard in shards if shard["state"] == "stopped"]:
        return "stopped", f"shard {stopped[0]['id']}: {stopped[0]['reason']}"
    if states == {"none", "cancelled"}:  # a start that was rolled back
        states = {"cancelled"}
    if states == {"none", "promoted"}:  # a shard was added after the promotion
        states = {"promoted"}
    if len(states) > 1:
        command = "cancel" if "cancelled" in states else "promote" if "promoted" in states else "start"
        each = ", ".join(f"shard {shard['id']} {shard['state'] or 'unknown'}" for shard in shards)
        return "incomplete", f"{each}: run `azimuth replication {command}` again"
    missing = [shard["id"] for shard in shards if shard["primary"] is None]
    if missing and states != {"none"}:
        return "interrupted", f"shard {', '.join(missing)} has no primary"
    if states != {"following"}:
        return states.pop(), ""
    if problem := next(filter(None, (source["problem"] for source in sources)), problem):
        return "interrupted", problem
    if any(source["copied"] < 1 for source in sources):
        return "copying", ""
    if any(source["phase"] != "streaming" for source in sources):
        return "interrupted", "connecting to the source"
    return "following", ""


def _largest(values: Iterable[int | None]) -> int | None:
    known = list(values)
    return None if None in known else max(filter(None, known), default=0)


def total(values: Iterable[int | None]) -> int | None:
    """Return the sum of `values`, or None if one of them is unknown."""
    known = list(values)
    return None if None in known else sum(filter(None, known))


def summary(report: Report) -> str:
    """Describe the state of a migration in one line."""
    state, source = report["state"], report["source"]
    if state == "none" and report["incomplete_data"]:
        return incomplete_data_notice(report)
    if state == "none":
        return "no migration: `azimuth replication start URL` begins one"
    if state == "copying":
        sources = [each for shard in report["shards"] for each in shard["sources"]]
        again = next((f" again ({it['copy_reason']})" for it in sources if it["copy_reason"]), "")
        if any(each["phase"] == "replacing" for each in sources):
            return f"copying from {source}{again}: replacing the old keys"
        if all(each["phase"] != "copying" for each in sources):
            return f"copying from {source}{again}: waiting for its snapshot"
        left = "" if report["eta_s"] is None else f", about {duration_text(report['eta_s'])} left"
        return f"copying from {source}{again}: {int(100 * report['copied'])} %{left}"
    if state == "following":
        return f"following {source}: {lag_text(report)}"
    if state in ENDED:
        text = f"{state}: the cluster no longer follows {source}, and takes writes"
        return f"{text}. {incomplete_data_notice(report)}" if report["incomplete_data"] else text
    reason = f"{report['reason']}. {options_after_stop(report)}" if state == "stopped" else report["reason"]
    if report["incomplete_data"]:
        reason += f". The data are incomplete: {report['incomplete_data']}"
    return f"{state}: {reason}" if source is None else f"{state} ({source}): {reason}"


def incomplete_data_notice(report: Report) -> str:
    """Describe the mark that a restore or an ended migration has left, and how to remove it."""
    reason = report["incomplete_data"]
    return f"The data are incomplete ({reason}). Snapshots and the archive are marked until {MARK_REMOVAL}"


def has_complete_copy(report: Report) -> bool:
    return all(source["offset"] is not None for shard in report["shards"] for source in shard["sources"])


def options_after_stop(report: Report) -> str:
    """Describe what an operator can do about a migration that has stopped."""
    if not has_complete_copy(report):
        return (
            "Remove the cause, and `azimuth replication start` copies again; `azimuth replication cancel` "
            "gives up"
        )
    return (
        "`azimuth replication start` only retries from the same offset. To copy everything again, remove the "
        "cause, delete the copied data with `azimuth replication cancel --discard`, and start again. To keep "
        "the copied data without the source's later writes, run `azimuth replication promote --force`"
    )


def omission_warnings(report: Report) -> list[str]:
    """Return a warning for each kind of data that the copy has left out, such as search indexes."""
    found = {
        each for shard in report["shards"] for source in shard["sources"] for each in source["omissions"]
    }
    return [f"not copied: {omission}" for omission in sorted(found)]


def lag_text(report: Report) -> str:
    """Format the lag of a report, or of one of its sources."""
    if report["lag_bytes"] is None:
        return "lag unknown"
    if report["lag_bytes"] == 0:
        return "caught up"
    age = "" if report["lag_ms"] is None else f" and {report['lag_ms'] / 1000:.1f} s"
    return f"{report['lag_bytes']:,} bytes{age} behind"


def are_comparable(sources: Iterable[admin_pb2.SourceProgress], goals: Goals) -> bool:
    """Return whether the offset of each of `sources` can be compared with one in `goals`."""
    return all(
        it.slots in goals and goals[it.slots].continues(it.replication_id, it.offset) for it in sources
    )


def has_reached(sources: Sequence[admin_pb2.SourceProgress], goals: Goals) -> bool:
    """Return whether all of `sources` have a complete copy, and have committed the offsets in `goals`."""
    return are_comparable(sources, goals) and all(
        source.has_copy and source.offset >= goals[source.slots].offset for source in sources
    )
