"""`azimuth replication start` and `cancel`."""

import secrets
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Final

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.migration.commands import preflight
from azimuth.cluster.migration.commands.report import Report, describe, incomplete_reason, summary
from azimuth.cluster.migration.commands.target import POLL_S, Target
from azimuth.cluster.migration.process.config import SourceConfig, parse_address
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.operations.node_status import ACTIVE, NodeStatus
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.operations.waiting import Waiter
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId, ShardId

LINK_S: Final = 30.0


@dataclass(frozen=True, slots=True)
class Plan:
    """A migration that has passed the checks."""

    request: admin_pb2.ReplicationRequest
    servers: Sequence[ServerInfo]  # one for each source shard
    warnings: Sequence[str]
    is_new: bool  # otherwise it continues the running migration
    was_stopped: bool


def plan_start(target: Target, config: SourceConfig) -> Plan:
    """Check that the cluster can follow the source, and change nothing. Raises ConfigError if it cannot.

    If a migration from the same source is running, the plan continues it with the address and the credentials
    in `config`.
    """
    statuses = target.wait_for_primaries()
    running = _running_migration(statuses)
    primaries = {shard: NodeId(status.node) for shard, status in statuses.items()}
    engines = preflight.read_engines(target, primaries)
    inspection = preflight.inspect_source(target, config, list(primaries.values()))
    preflight.check_empty({it: engines[it] for it in engines if statuses[it].replication.state not in ACTIVE})
    if running is None:  # later, the first shard sends the source's functions to the others
        preflight.check_no_functions(engines)
        preflight.check_hash_fields(inspection.reply, "Nothing was started")
    preflight.check_databases(inspection.servers, plain=target.launcher.config.plain)
    warnings = preflight.source_warnings(inspection, list(engines.values()))
    names = {server.slots: server.address for server in inspection.reply.servers}
    if running is not None:
        followed = [source for status in statuses.values() for source in _sources(status, running.id)]
        _check_same_source(running, followed, config, inspection)
        warnings += _check_history(running, followed, config, inspection)
        names |= {source.slots: source.name for source in followed}
    config = replace(
        config,
        other_addresses=tuple(map(parse_address, inspection.reply.addresses)),
        known_ids=tuple(inspection.reply.known_ids),
    )
    request = admin_pb2.ReplicationRequest(
        action="start",
        id=secrets.token_hex(8) if running is None else running.id,
        connection=config.encode(),
        sources={name: slots for slots, name in names.items()},
        started_ms=time.time_ns() // 1_000_000 if running is None else running.started_ms,
    )
    was_stopped = any(status.replication.state == "stopped" for status in statuses.values())
    return Plan(request, inspection.servers, warnings, is_new=running is None, was_stopped=was_stopped)


def _running_migration(
    statuses: Mapping[ShardId, NodeStatus],
) -> admin_pb2.ReplicationStatus | None:
    """Return the migration that some shard is following. Raises ConfigError if others have already left
    it."""
    states = [status.replication for status in statuses.values()]
    running = next((state for state in states if state.state in ACTIVE), None)
    if running is not None and any(it.id == running.id and it.state not in ACTIVE for it in states):
        raise ConfigError(summary(describe(statuses)))
    return running


def _sources(status: NodeStatus, migration: str) -> Sequence[admin_pb2.SourceProgress]:
    return status.replication.sources if status.replication.id == migration else ()


def _check_same_source(
    running: admin_pb2.ReplicationStatus,
    followed: Sequence[admin_pb2.SourceProgress],
    config: SourceConfig,
    inspection: preflight.Inspection,
) -> None:
    """Raise ConfigError unless the inspected source is the one that the running migration follows."""
    servers = dict(
        zip((server.slots for server in inspection.reply.servers), inspection.servers, strict=True)
    )
    give_up = "run `azimuth replication cancel --discard` first"
    is_same_stream = any(
        it.slots in servers and it.replication_id in servers[it.slots].history for it in followed
    )
    if config.url.partition("://")[2] != running.url.partition("://")[2] and not is_same_stream:
        raise ConfigError(f"the cluster already follows another source, {running.url}: {give_up}")
    if {source.slots for source in followed} != servers.keys():
        raise ConfigError(f"the source's slots have moved since the migration started: {give_up}")


def _check_history(
    running: admin_pb2.ReplicationStatus,
    followed: Sequence[admin_pb2.SourceProgress],
    config: SourceConfig,
    inspection: preflight.Inspection,
) -> list[str]:
    """Return a warning for each newly named server whose older data will replace the copied ones. Raises
    ConfigError if the URL is unchanged, and its server was deposed by the one that is being followed."""
    servers = {it.slots: info for it, info in zip(inspection.reply.servers, inspection.servers, strict=True)}
    warnings = {}
    for source in followed:
        server = servers[source.slots]
        if not source.has_copy or server.continues(source.replication_id, source.offset):
            continue
        if config.url != running.url:
            warnings[source.slots] = f"{server.address} may lack copied writes, and its data replace them"
        elif source.phase == "streaming" and source.address != str(server.address):
            raise ConfigError(
                f"{source.address} has taken over from {server.address}, which lacks its writes: give the "
                f"address {source.address}"
            )
    return list(warnings.values())


def start(target: Target, plan: Plan, on_progress: Progress) -> Report:
    """Make every shard follow the source, and wait until the source has accepted all links.

    Raises AzimuthError on failure. A new migration that a shard or the source refuses is rolled back.
    """
    try:
        for shard in target.launcher.topology.shards:
            on_progress(f"starting shard {shard.id}")
            target.change(shard.id, plan.request)
        return _wait_for_links(target, on_progress)
    except ConfigError as error:
        if plan.is_new:
            error.add_note(_roll_back(target, plan.request.id))
        raise
    except KeyboardInterrupt as interrupt:
        interrupt.add_note(
            "The migration may have started: repeat the command, or `azimuth replication cancel`"
        )
        raise


def _wait_for_links(target: Target, on_progress: Progress) -> Report:
    """Wait until no link is still connecting. Raises ConfigError if the source refuses one."""
    advice = "the migration has started and the nodes keep trying; `azimuth replication cancel` gives up"
    waiter = Waiter(LINK_S * slowness(), poll_s=POLL_S, advice=advice, on_progress=on_progress, clock=time)
    while True:
        primaries = target.primaries()
        report = describe(primaries)
        sources = [it for status in primaries.values() if status for it in status.replication.sources]
        if refused := next((source.problem for source in sources if source.refused and source.problem), ""):
            raise ConfigError(refused)
        if report["state"] in ("copying", "following") and all(it.phase != "connecting" for it in sources):
            return report
        if report["state"] not in ("copying", "interrupted"):
            raise AzimuthError(summary(report))
        seen = f"a link is down: {report['reason'] or 'no answer'}"
        waiter.sleep_or_raise("the links to the source", seen, progress="connecting to the source")


def _roll_back(target: Target, migration: str) -> str:
    """Cancel a migration that could not start, and return a sentence about the cluster's state."""
    with suppress(AzimuthError):
        _cancel_shards(target, lambda status: status.id == migration and status.state in ACTIVE, discard=True)
        return "The migration was not started"
    return "Some shards still refuse writes: run `azimuth replication cancel --discard`"


def cancel(target: Target, *, discard: bool) -> tuple[Report, bool]:
    """End the migration without catching up. Returns the report, and whether a migration was running.

    With `discard` the copied data are deleted. Raises AzimuthError unless every shard confirms the change.
    """
    states = {shard: status.replication for shard, status in target.wait_for_primaries().items()}
    running = {state.id for state in states.values() if state.state in ACTIVE}
    ended = {shard: it for shard, it in states.items() if it.id in running and it.state not in ACTIVE}
    if discard and any(state.state == "promoted" for state in ended.values()):
        raise ConfigError(
            "some shards are promoted and may have taken writes, so nothing is discarded: run "
            "`azimuth replication promote` again, or cancel without --discard"
        )
    kept = [shard for shard, state in ended.items() if any(source.has_copy for source in state.sources)]
    if discard and kept:
        raise ConfigError(
            f"shard {', '.join(kept)} was cancelled without --discard and may have taken writes, so nothing "
            "is discarded: cancel without --discard, then run FLUSHALL on the primary of each shard"
        )
    has_copied = any(source.copies for it in states.values() if it.id in running for source in it.sources)
    # Discarding leaves no mark of incomplete data on a cluster that is still empty.
    _cancel_shards(target, lambda status: status.state in ACTIVE, discard=discard or not has_copied)
    primaries = target.wait_for_primaries()
    if any(status.replication.state in ACTIVE for status in primaries.values()):
        raise AzimuthError("another command has started a migration meanwhile")
    return describe(primaries), bool(running)


def accept_incomplete(target: Target) -> tuple[Report, bool]:
    """Remove the mark of incomplete data that a migration or a restore has left. Returns the report, and
    whether there was a mark. Raises AzimuthError unless every marked shard confirms the change."""
    statuses = {shard: status.replication for shard, status in target.wait_for_primaries().items()}
    marked = {shard: status.id for shard, status in statuses.items() if incomplete_reason(status)}
    for shard, migration in marked.items():
        target.change(shard, admin_pb2.ReplicationRequest(action="accept_incomplete", id=migration))
    return describe(target.wait_for_primaries()), bool(marked)


def _cancel_shards(
    target: Target, is_chosen: Callable[[admin_pb2.ReplicationStatus], bool], *, discard: bool
) -> None:
    for shard, status in target.wait_for_primaries().items():
        if is_chosen(status.replication):
            request = admin_pb2.ReplicationRequest(action="cancel", id=status.replication.id, discard=discard)
            target.change(shard, request)
