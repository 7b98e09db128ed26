"""The checks before a migration starts. They change nothing, here or on the source."""

import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.engine.info import dataset_bytes
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.protocol.command_table import PLAIN_DATABASES
from azimuth.cluster.front.rules.rule_table import replicates_expiring_fields_wrongly
from azimuth.cluster.migration.commands.report import goals_of
from azimuth.cluster.migration.commands.target import Target
from azimuth.cluster.migration.process.config import Address, SourceConfig, parse_address
from azimuth.cluster.migration.process.server_info import ServerInfo
from azimuth.cluster.runtime.pb import admin_pb2
from azimuth.cluster.types import NodeId, ShardId

MB: Final = 1 << 20
BACKLOG_BYTES_LEAST: Final = 64 * MB
OUTAGE_S: Final = 60  # the backlog should bridge a failover or a restart of this length
COPY_BYTES_PER_S: Final = 3 * MB  # of the source's memory; three nodes on two cores have reached 4
BUILT_IN_MODULES: Final = frozenset({"lua"})


@dataclass(frozen=True, slots=True)
class Inspection:
    """What this cluster's nodes have found at the source."""

    reply: admin_pb2.SourceReply
    warnings: Sequence[str]  # about nodes that cannot reach it

    @property
    def servers(self) -> list[ServerInfo]:
        return [ServerInfo(parse_address(server.address), server.info) for server in self.reply.servers]


def inspect_source(target: Target, config: SourceConfig, primaries: Sequence[NodeId]) -> Inspection:
    """Have every node with an engine connect to the source, because each may become a primary. Raises
    ConfigError if one of the current `primaries` cannot use it."""
    connection = config.encode()
    first, others = primaries[0], [it.id for it in target.launcher.topology.nodes if not it.journal_only]
    others.remove(first)
    replies = target.admin.source([first], admin_pb2.SourceRequest(connection=connection, preflight=True))
    if first in replies and replies[first].accepted:
        replies |= target.admin.source(others, admin_pb2.SourceRequest(connection=connection))
    for node in primaries:
        if node not in replies:
            raise ConfigError(f"node {node} did not finish checking the source: run the command again")
        if not replies[node].accepted:
            raise ConfigError(f"node {node} cannot use the source: {replies[node].reason}")
    warnings = [
        f"node {node} cannot use the source, so it could not follow it after a failover: {reply.reason}"
        for node, reply in sorted(replies.items())
        if not reply.accepted
    ]
    return Inspection(replies[first], warnings)


def read_engines(target: Target, primaries: Mapping[ShardId, NodeId]) -> dict[ShardId, ServerInfo]:
    """Return the INFO of each primary's engine. Raises ConfigError if one does not answer."""
    reports = target.admin.engine_reports(list(primaries.values()))
    engines = {}
    for shard, node in primaries.items():
        if node not in reports or not reports[node].info:
            raise ConfigError(f"the engine of node {node} does not answer: run the command again")
        address = Address(*target.launcher.node(node).client_address)
        engines[shard] = ServerInfo(address, reports[node].info.decode(errors="replace"))
    return engines


def check_empty(engines: Mapping[ShardId, ServerInfo]) -> None:
    """Raise ConfigError if one of the shards has keys."""
    if filled := {shard: sum(info.keys.values()) for shard, info in engines.items() if info.keys}:
        each = ", ".join(f"{count:,} in shard {shard}" for shard, count in filled.items())
        raise ConfigError(
            f"the cluster must be empty, but it has keys ({each}): use a new cluster, or run FLUSHALL on the "
            "primary of each shard"
        )


def check_no_functions(engines: Mapping[ShardId, ServerInfo]) -> None:
    """Raise ConfigError if one of the shards has function libraries, which would mix with those of the
    source. INFO does not show search definitions, so the first shard checks those when it starts."""
    if count := max(info.number("number_of_libraries") for info in engines.values()):
        raise ConfigError(
            f"the cluster must be empty, but it has function libraries ({count:,}): use a new cluster, or "
            "delete them with FUNCTION FLUSH"
        )


def check_databases(servers: Sequence[ServerInfo], *, plain: bool) -> None:
    """Raise ConfigError if the source has keys in a database that this cluster does not have."""
    count = PLAIN_DATABASES if plain else 1
    if extra := sorted({database for server in servers for database in server.keys if database >= count}):
        remedy = "move these keys on the source"
        if extra[-1] < PLAIN_DATABASES:
            remedy = f"migrate into a cluster made with `azimuth up --plain`, or {remedy}"
        has = f"databases 0 to {count - 1}" if plain else "database 0"
        raise ConfigError(
            f"the source has keys in database {', '.join(map(str, extra[:10]))}, and this cluster has only "
            f"{has}: {remedy}"
        )


def check_hash_fields(source: admin_pb2.SourceReply, consequence: str) -> None:
    """Raise ConfigError, which ends with `consequence`, if the source may replicate hash fields wrongly."""
    for primary in goals_of(source).values():
        if problem := primary.wrong_fields_problem:
            raise ConfigError(f"{problem}. {consequence}")


def source_warnings(inspection: Inspection, engines: Sequence[ServerInfo]) -> list[str]:
    """Return a warning, with its remedy, for each property of the source that may make the migration fail,
    repeat its copy or get wrong data."""
    servers = inspection.servers
    warnings = [*inspection.warnings]
    available = set.intersection(*(engine.modules for engine in engines)) | BUILT_IN_MODULES
    if missing := sorted({name for server in servers for name in server.modules} - available):
        warnings.append(
            f"this cluster lacks the source's module {', '.join(missing)}: the migration stops at the first "
            "key or command of such a module"
        )
    needed = sum(map(_data_bytes, servers))
    limits = [engine.number("maxmemory") or engine.number("total_system_memory") for engine in engines]
    if all(limits) and needed > sum(limits):
        warnings.append(
            f"the source's data take {needed // MB:,} MB, and this cluster's memory limit is "
            f"{sum(limits) // MB:,} MB: add shards or memory"
        )
    if len(engines) > 1 and not servers[0].is_cluster:
        warnings.append(
            "the source is not in cluster mode, and this cluster has several shards: a command such as "
            "RENAME with keys in two shards stops the migration. A plain cluster takes all commands"
        )
    for server in inspection.reply.servers:
        if server.primary_problem:
            warnings.append(f"{server.primary_problem}; `azimuth replication promote` needs the primary")
    if faulty := sorted({it.version for it in servers if replicates_expiring_fields_wrongly(it.version)}):
        warnings.append(
            f"{', '.join(faulty)} can replicate a wrong value or expiry time if HINCRBYFLOAT (on Valkey also "
            "HINCRBY or HSETEX) changes a hash field that expires: if your clients begin to do that, "
            "`azimuth replication promote` refuses"
        )
    warnings += _backlog_warnings(servers)
    return warnings + _output_buffer_warnings(inspection)


def _data_bytes(server: ServerInfo) -> int:
    return dataset_bytes(server.field("used_memory_dataset")) or server.number("used_memory")


def _write_rate(server: ServerInfo) -> int:
    """Return an upper bound of the bytes per second in the server's replication stream: all that it reads."""
    return server.number("instantaneous_input_kbps") << 10


def _backlog_warnings(servers: Sequence[ServerInfo]) -> list[str]:
    wanted = max(BACKLOG_BYTES_LEAST, OUTAGE_S * max(map(_write_rate, servers)))
    small = [it for it in servers if 0 < it.number("repl_backlog_size") < wanted and not it.is_azimuth]
    if not small:
        return []
    size = min(server.number("repl_backlog_size") for server in small)
    return [
        f"the source's backlog holds only {size / MB:.3g} MB of writes, so a failover or a broken link may "
        f"cause a new full copy: run `CONFIG SET repl-backlog-size {-(-wanted // MB)}mb` on "
        f"{_addresses(small)}"
    ]


def _output_buffer_warnings(inspection: Inspection) -> list[str]:
    """Warn if the writes during the copy may exceed the source's output buffer limit for replicas. The source
    would then close the link, and the copy would start again and again."""
    small, wanted = [], 0
    for server, info in zip(inspection.reply.servers, inspection.servers, strict=True):
        found = re.search(r"(?:slave|replica) (\d+) (\d+) (\d+)", server.output_buffer_limit)
        if found is None or info.is_azimuth:
            continue
        hard, soft, soft_s = map(int, found.groups())
        copy_s = 10 + _data_bytes(info) / COPY_BYTES_PER_S
        rate = _write_rate(info)
        if 0 < hard < rate * copy_s or 0 < soft < rate * (copy_s - soft_s):
            small.append(info)
            wanted = max(wanted, int(2 * rate * copy_s))
    if not small:
        return []
    return [
        "the writes during the copy may exceed the source's output buffer limit, which would restart the "
        f'copy: run `CONFIG SET client-output-buffer-limit "replica {-(-wanted // MB)}mb 0 0"` on '
        f"{_addresses(small)}"
    ]


def _addresses(servers: Sequence[ServerInfo]) -> str:
    return str(servers[0].address) if len(servers) == 1 else "each of its servers"
