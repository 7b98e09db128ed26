"""Reads the state of all shards of a source, for the checks of `azimuth replication`, and pauses or
stops its writes."""

import asyncio
from contextlib import closing
from typing import Final

import hiredis

from azimuth.cluster.front.commands.parameters import MIN_REPLICAS, TOO_MANY_REPLICAS
from azimuth.cluster.front.rules.rule_table import replicates_expiring_fields_wrongly
from azimuth.cluster.migration.process.config import Address
from azimuth.cluster.migration.process.connection import SourceError, SourceRefused
from azimuth.cluster.migration.process.discovery import Discovery, Server, Slots, slots_text
from azimuth.cluster.migration.process.lineage import Lineage
from azimuth.cluster.runtime.pb import admin_pb2

PROBE_SINCE_VERSION: Final = 7  # older servers answer a PSYNC with an invalid offset with a full copy
REPLICA_TIMEOUT_S: Final = 2.0


async def survey(
    discovery: Discovery, request: admin_pb2.SourceRequest, lineage: Lineage | None = None
) -> admin_pb2.SourceReply:
    """Carry out `request` on each shard of the source, and return their states. `lineage` selects the server
    of a source without cluster mode. Raises SourceError, also if such a source has two primaries."""
    layout = await discovery.layout()
    if not layout:
        raise SourceError("the source runs in cluster mode, but none of its nodes has slots")
    calls = (_survey_shard(discovery, slots, request, lineage) for slots in layout)
    servers, views = [], []
    for result in await asyncio.gather(*calls, return_exceptions=True):  # every shard gets an unpause
        if isinstance(result, BaseException):
            raise result
        servers.append(result[0])
        views.append(result[1])
    # A primary that was replaced without noticing still claims its slots, but the others know better.
    if any(view != views[0] for view in views):
        raise SourceError("the source's nodes disagree about its shards and their primaries")
    return admin_pb2.SourceReply(
        accepted=True,
        servers=servers,
        addresses=map(str, discovery.addresses),
        known_ids=sorted(discovery.known_ids),
    )


async def _survey_shard(
    discovery: Discovery, slots: Slots, request: admin_pb2.SourceRequest, lineage: Lineage | None
) -> tuple[admin_pb2.SourceServer, dict[Slots, str]]:
    """Return the state of one source shard, and its server's view of all primaries."""
    with closing(await discovery.open_shard(slots, lineage)) as server:
        found = admin_pb2.SourceServer(
            slots=slots_text(slots), address=str(server.info.address), info=server.info.text
        )
        if request.preflight:
            await _check_replication_is_allowed(server)
            found.output_buffer_limit = await _output_buffer_limit(server)
        try:
            primary = await discovery.open_primary(server)
        except SourceError as error:
            if request.pause_ms or request.unpause:
                raise
            found.primary_problem = str(error)
            return found, server.owners
        with closing(primary):
            info = primary.info
            if request.refuse_writes:
                await _stop_writes(discovery, primary, found)
                return found, server.owners
            if request.unpause:
                await primary.connection.call("CLIENT", "UNPAUSE")
            else:
                found.silent_addresses.extend(map(str, await discovery.check_only_primary(info)))
            if request.pause_ms:
                await discovery.sentinel.check_not_monitored(primary.connection, info)
                await _pause_writes(primary, request.pause_ms)
            info = (await discovery.refresh(primary.connection)).info  # the checks may have taken seconds
            found.primary_address, found.primary_info = str(info.address), info.text
            if replicates_expiring_fields_wrongly(info.version):  # for `ServerInfo.wrong_fields_problem`
                counts = await primary.connection.call("INFO", "commandstats")
                found.primary_info += counts.decode(errors="replace")
        return found, server.owners


async def _check_replication_is_allowed(server: Server) -> None:
    """Raise SourceRefused if the server would refuse a link. Unlike a real PSYNC, this never makes it
    fork."""
    connection = server.connection
    if not server.info.replication_id:
        raise SourceRefused(
            f"{connection.address} reports no replication id, so it is a proxy or older than Redis 4: give "
            "the address of the server itself, or use `azimuth snapshot import` with a backup"
        )
    await connection.call("REPLCONF", "capa", "psync2")
    # The invalid offset is noticed after the permissions, and the missing arguments only after the name.
    is_recent = server.info.number("redis_version") >= PROBE_SINCE_VERSION
    reply = str(await connection.try_call("PSYNC", *(("?", "probe") if is_recent else ())))
    if "not an integer" not in reply and "wrong number of arguments" not in reply:
        error = connection.error_for("PSYNC", reply)
        if isinstance(error, SourceRefused):
            raise error


async def _output_buffer_limit(server: Server) -> str:
    """Return the server's `client-output-buffer-limit`, or "" if it does not allow CONFIG GET."""
    match await server.connection.try_call("CONFIG", "GET", "client-output-buffer-limit"):
        case [_, bytes(value)]:
            return value.decode(errors="replace")
        case _:
            return ""


async def _stop_writes(discovery: Discovery, primary: Server, found: admin_pb2.SourceServer) -> None:
    """Make `primary` refuse writes, also after its restart or failover, and record the outcome in `found`.
    Raises SourceError if the outcome is unknown."""

    async def stop_replica(address: Address) -> str:
        try:
            async with asyncio.timeout(REPLICA_TIMEOUT_S):
                with closing(await discovery.open(address)) as replica:
                    await _require_too_many_replicas(replica)
                    await replica.connection.try_call("CONFIG", "REWRITE")
        except (SourceError, TimeoutError) as error:
            return f"its replica {address} would accept writes after a failover ({str(error) or 'no answer'})"
        return ""

    try:
        await _require_too_many_replicas(primary)
        found.refuses_writes = True
        if not primary.info.is_azimuth:  # its parameters are in its logs
            problems = await asyncio.gather(*map(stop_replica, primary.info.replicas))
            found.refusal_problem = "; ".join(filter(None, problems))
            await primary.connection.call("CONFIG", "REWRITE")
    except SourceError as error:
        if not (found.refuses_writes or isinstance(error, SourceRefused)):
            raise
        found.refusal_problem = f"a restart ends that ({error})" if found.refuses_writes else str(error)


async def _require_too_many_replicas(server: Server) -> None:
    call = server.connection.call
    if not server.info.is_azimuth and await call("CONFIG", "GET", "min-replicas-max-lag") == [
        b"min-replicas-max-lag",
        b"0",  # it turns the requirement off
    ]:
        await call("CONFIG", "SET", "min-replicas-max-lag", 10)
    await call("CONFIG", "SET", MIN_REPLICAS, TOO_MANY_REPLICAS)


async def _pause_writes(server: Server, pause_ms: int) -> None:
    reply = await server.connection.try_call("CLIENT", "PAUSE", pause_ms, "WRITE")
    if isinstance(reply, hiredis.ReplyError):
        error = server.connection.error_for("CLIENT PAUSE", str(reply))
        raise SourceRefused(f"the source cannot be paused, so stop its clients instead ({error})")
