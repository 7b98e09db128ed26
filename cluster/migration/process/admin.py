"""Answers the admin requests `Replication` and `Source` (proto/admin.proto), and reports the migration in a
node's status."""

import asyncio
from collections.abc import Callable
from typing import Final

from azimuth.cluster.az.topology import SlotRange
from azimuth.cluster.errors import AzimuthError, ConfigError, NotLeader
from azimuth.cluster.migration.process.config import decode_config
from azimuth.cluster.migration.process.connection import SourceError, SourceRefused
from azimuth.cluster.migration.process.discovery import Discovery, parse_slots, slots_text
from azimuth.cluster.migration.process.lineage import Lineage
from azimuth.cluster.migration.process.links import SourceLinks, slots_of
from azimuth.cluster.migration.process.survey import survey
from azimuth.cluster.migration.record import Definition, Source, State
from azimuth.cluster.migration.status import Phase, SourceStatus
from azimuth.cluster.node import Node
from azimuth.cluster.runtime.pb import admin_pb2

CATCH_UP_US: Final = 10_000_000  # the command has waited for the lag to be small before it promotes
SURVEY_S: Final = 20.0
REFUSE_WRITES_S: Final = 5.0  # short, because a forced promotion waits this long for a lost source
OnDone = Callable[[AzimuthError | None], None]


class MigrationAdmin:
    """The part of a node's Admin service that controls and reports live migration."""

    def __init__(self, node: Node, links: SourceLinks) -> None:
        self._node = node
        self._links = links

    # -- requests ------------------------------------------------------------------------------------------

    async def change(self, request: admin_pb2.ReplicationRequest) -> admin_pb2.ReplicationReply:
        """Start, promote or cancel the migration on this primary, and wait until that is committed."""
        migration = self._node.migration
        try:
            match request.action:
                case "start":
                    definition = _definition(request)
                    await _committed(lambda on_done: migration.start(definition, on_done))
                    self._links.discovery_of(definition).forget_learned_addresses()
                case "promote":
                    return await self._promote(request)
                case "cancel":
                    await _committed(lambda done: migration.cancel(request.id, done, discard=request.discard))
                case "mark_incomplete":
                    await _committed(lambda done: migration.mark_incomplete(request.id, request.reason, done))
                case "accept_incomplete":
                    await _committed(lambda on_done: migration.accept_incomplete(request.id, on_done))
                case _:
                    raise ConfigError("this version does not know the requested action")
        except AzimuthError as error:
            return admin_pb2.ReplicationReply(reason=str(error), may_retry=isinstance(error, NotLeader))
        return admin_pb2.ReplicationReply(accepted=True)

    async def _promote(self, request: admin_pb2.ReplicationRequest) -> admin_pb2.ReplicationReply:
        """Promote the shard, and then read the source's state once more. Only this call can still do that,
        because the promotion erases the credentials."""
        migration = self._node.migration
        discovery = None if request.force else self._running_discovery()
        await _committed(lambda done: migration.promote(request.id, CATCH_UP_US, done, force=request.force))
        if discovery is None and not request.force:
            reason = "the node that has promoted the last shard did not answer, and the login is erased"
            return admin_pb2.ReplicationReply(accepted=True, source=admin_pb2.SourceReply(reason=reason))
        source = await _survey(discovery, admin_pb2.SourceRequest(), self._lineage())
        return admin_pb2.ReplicationReply(accepted=True, source=source)

    async def source(self, request: admin_pb2.SourceRequest) -> admin_pb2.SourceReply:
        """Connect to the source in `request`, or to that of the running migration, and return its state."""
        try:
            if request.connection:
                return await _survey(self._links.new_discovery(decode_config(request.connection)), request)
            return await _survey(self._running_discovery(), request, self._lineage())
        except ConfigError as error:
            return admin_pb2.SourceReply(reason=str(error))

    def _running_discovery(self) -> Discovery | None:
        record = self._node.migration.record
        return self._links.discovery_of(record.definition) if record.is_active else None

    def _lineage(self) -> Lineage | None:
        """Return the committed position in the stream of the first source, if its copy is complete."""
        positions = self._node.migration.record.positions
        if not positions or not (first := positions[0]).replication_id:
            return None
        return Lineage(first.replication_id, first.offset, first.offset)

    # -- status --------------------------------------------------------------------------------------------

    def status(self) -> admin_pb2.ReplicationStatus:
        status = self._node.migration.status()
        is_live = status.is_primary and status.state is State.FOLLOWING
        return admin_pb2.ReplicationStatus(
            state=status.state.value,
            id=status.id,
            url=status.url,
            started_ms=status.started_ms,
            reason=status.reason,
            sources=[self._progress(source, is_live=is_live) for source in status.sources],
        )

    def _progress(self, source: SourceStatus, *, is_live: bool) -> admin_pb2.SourceProgress:
        (defined,) = (it for it in self._node.migration.record.definition.sources if it.name == source.name)
        progress = admin_pb2.SourceProgress(
            name=source.name,
            slots=slots_text(slots_of(defined)),
            has_copy=source.has_copy,
            is_mixed=source.is_mixed,
            replication_id=source.replication_id,
            offset=source.offset,
            copies=source.copies,
            copy_reason=source.copy_reason,
            omissions=source.omissions,
        )
        if not is_live:
            return progress
        link = self._links.states[source.name]
        progress.MergeFrom(
            admin_pb2.SourceProgress(
                phase="waiting" if link.is_waiting else source.phase.value,
                address=link.address,
                source_offset=source.source_offset,
                lag_ms=source.lag_ms,
                copied_bytes=source.copied_bytes,
                copied_fraction=link.copied_fraction
                if source.phase in (Phase.COPYING, Phase.REPLACING)
                else 0,
                copy_ms=source.copy_ms,
                problem="" if link.is_waiting else source.problem,
                refused=link.was_refused,
            )
        )
        return progress

    def problems(self) -> list[str]:
        """Describe why this primary does not follow its source, for `azimuth status`."""
        if not self._node.is_primary:
            return []
        status = self.status()
        if status.state == State.STOPPED.value:
            return [f"the migration from {status.url} has stopped: {status.reason}"]
        problems = dict.fromkeys(source.problem for source in status.sources if source.problem)
        return [f"the migration from {status.url} is interrupted: {problem}" for problem in problems]

    def counters(self) -> dict[str, int]:
        """Return the migration's metrics. Only the primary of a shard that follows a source has any."""
        if not (self._node.is_primary and self._node.migration.record.is_active):
            return {}
        status = self.status()
        sources, is_stopped = status.sources, status.state == State.STOPPED.value
        counters = {
            "following_stopped": int(is_stopped),
            "following_links_down": sum(bool(it.problem) or it.phase == "connecting" for it in sources),
            "following_links_copying": sum(it.phase in ("waiting", "copying", "replacing") for it in sources),
            "following_full_copies": sum(it.copies for it in sources),
        }
        if all(it.phase == "streaming" and it.HasField("source_offset") for it in sources):
            counters["following_lag_bytes"] = sum(max(0, it.source_offset - it.offset) for it in sources)
            counters["following_lag_ms"] = max((it.lag_ms for it in sources), default=0)
        return counters


def _definition(request: admin_pb2.ReplicationRequest) -> Definition:
    """Build the definition of a migration from a start request. Raises ConfigError if it is malformed."""
    shards: list[tuple[tuple[SlotRange, ...], str]] = sorted(
        (parse_slots(slots), name) for name, slots in request.sources.items()
    )
    if not shards or not request.id:
        raise ConfigError("the request names no source, or has no id")
    sources = tuple(Source(name, tuple((it.first, it.last) for it in slots)) for slots, name in shards)
    url = decode_config(request.connection).url
    return Definition(request.id, url, sources, request.connection, request.started_ms)


async def _committed(request: Callable[[OnDone], None]) -> None:
    """Call `request(on_done)` and wait for `on_done`. Raises the error that it gets."""
    outcome: asyncio.Future[AzimuthError | None] = asyncio.get_running_loop().create_future()
    request(lambda error: None if outcome.done() else outcome.set_result(error))
    if (error := await outcome) is not None:
        raise error


async def _survey(
    discovery: Discovery | None, request: admin_pb2.SourceRequest, lineage: Lineage | None = None
) -> admin_pb2.SourceReply:
    if discovery is None:
        return admin_pb2.SourceReply(reason="the node follows no source")
    try:
        async with asyncio.timeout(REFUSE_WRITES_S if request.refuse_writes else SURVEY_S):
            return await survey(discovery, request, lineage or discovery.followed)
    except SourceError as error:
        return admin_pb2.SourceReply(reason=str(error), refused=isinstance(error, SourceRefused))
    except TimeoutError:
        return admin_pb2.SourceReply(reason=f"{discovery.config.url} does not answer")
