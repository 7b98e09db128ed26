"""`azimuth cost`: estimates the monthly cost of a cluster's current traffic on Amazon MemoryDB, on
ElastiCache Serverless, and on ElastiCache nodes if the price file lists any.

`measure` samples a running cluster twice, and `bills` does the arithmetic. prices.toml holds the prices
and names their source.

| AWS charges for | measured as |
|---|---|
| node hours | the nodes with an engine; AWS does not bill the equivalent of journal-only nodes |
| data written | bytes of committed effects, counted once per shard |
| snapshot storage | the snapshots in the cluster's store |
| transfer | the share of client traffic that crosses zones if clients are spread over all zones |

Not modelled: reserved nodes, taxes, free snapshot storage, and traffic that varies between day and night
(measure at both times).
"""

import math
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.control.admin_client import AdminClient
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import effective_config
from azimuth.cluster.engine.info import parse_info
from azimuth.cluster.errors import AzimuthError, LaunchError
from azimuth.cluster.operations.admin import ask
from azimuth.cluster.operations.cluster_status import primaries_by_shard
from azimuth.cluster.operations.progress import Progress
from azimuth.cluster.strict_toml import Table, read_toml
from azimuth.cluster.system.text_files import read_text

PRICES: Final = Path(__file__).with_name("prices.toml")
PRICES_BYTES_MAX: Final = 1 << 20
HOURS: Final = 730  # per month
SECONDS: Final = HOURS * 3600
GB: Final = 1e9
REQUEST_BYTES: Final = 1000
CACHE: Final = "a cache: it may lose acknowledged writes"


@dataclass(frozen=True, slots=True)
class Usage:
    """The measured usage of a whole cluster."""

    shards: int
    nodes: int  # nodes with an engine
    zones: int
    memory_bytes: int  # total of all primaries
    shard_memory_bytes: int  # of the largest shard
    written_bytes_s: float
    commands_s: float
    client_bytes_s: float  # sent and received
    snapshot_bytes: int


@dataclass(frozen=True, slots=True)
class Line:
    what: str
    quantity: float
    unit: str
    price: float  # per unit
    month: float


@dataclass(frozen=True, slots=True)
class Bill:
    service: str
    lines: tuple[Line, ...]
    note: str = ""

    @property
    def month(self) -> float:
        return sum(line.month for line in self.lines)

    def as_json(self) -> dict[str, Any]:
        return {
            "service": self.service,
            "month": round(self.month, 2),
            "lines": [asdict(line) for line in self.lines],
            "note": self.note or None,
        }


# -- prices ------------------------------------------------------------------------------------------------


class Prices:
    """A price list. Looking up a missing or invalid price raises ConfigError."""

    def __init__(self, root: Table) -> None:
        self._root = root

    def number(self, table: str, key: str) -> float:
        return _price(self._root.table(table), key)

    def text(self, table: str, key: str) -> str:
        return self._root.table(table).take(key, str, "")

    def has_nodes(self, table: str) -> bool:
        return "nodes" in self._root.table(table)

    def nodes(self, table: str) -> list[tuple[str, float, float]]:
        """Return (type, memory in GB, hourly price) for each node type of a service, smallest first."""
        service = self._root.table(table)
        rows = [(row.take("type", str, ""), _price(row, "memory_gb"), _price(row, "hour"))
                for row in service.tables("nodes")]  # fmt: skip
        if not rows:
            service.fail(f"there must be a [[{table}.nodes]] with type, memory_gb and hour")
        return sorted(rows, key=lambda node: node[1])

    def as_json(self) -> dict[str, str]:
        return {key: str(self._root.values.get(key, "")) for key in ("source", "date", "region", "currency")}


def _price(table: Table, key: str) -> float:
    value = table.take(key, float)
    if not 0 <= value < math.inf:
        table.fail(f"must not be {value}", key)
    return value


def read_prices(path: Path = PRICES) -> Prices:
    """Read a price list. Raises ConfigError if the file is unreadable or not valid TOML."""
    return Prices(read_toml(read_text(path, PRICES_BYTES_MAX, "price list"), str(path)))


# -- measuring ---------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class _Reading:
    at: float
    committed: Mapping[str, int]  # by shard
    commands: Mapping[str, int]  # by node
    client_bytes: Mapping[str, int]  # by node
    memory: Mapping[str, int]  # by shard


def measure(launcher: Launcher, admin: AdminClient, seconds: float, on_progress: Progress) -> Usage:
    """Measure the cluster's usage for `seconds`. Raises AzimuthError if a shard has no primary."""
    before = _read(launcher, admin)
    end = before.at + seconds
    while (left := end - time.monotonic()) > 0:
        on_progress(f"measuring the traffic for {math.ceil(left)} s more")
        time.sleep(min(1.0, left))
    return usage_between(launcher, before, _read(launcher, admin))


def _read(launcher: Launcher, admin: AdminClient) -> _Reading:
    answers = ask(launcher.topology, admin, launcher.node_ids())
    primaries = {shard: it.node for shard, it in primaries_by_shard(answers.values()).items()}
    missing = [shard.id for shard in launcher.topology.shards if shard.id not in primaries]
    if missing:
        raise LaunchError(f"shard {missing[0]} has no primary to measure; `azimuth status` says why")
    reports = admin.engine_reports(sorted(primaries.values()))
    infos = {node: parse_info(reply.info) for node, reply in reports.items() if reply.info}
    return _Reading(
        time.monotonic(),
        {shard: answers[node].commit_offset for shard, node in primaries.items()},
        {node: answer.commands or 0 for node, answer in answers.items()},
        # The engine's own count would include the node's health checks, and this measurement.
        {node: answer.counters.get("client_bytes", 0) for node, answer in answers.items()},
        {shard: int(infos.get(node, {}).get("used_memory", 0)) for shard, node in primaries.items()},
    )


def usage_between(launcher: Launcher, before: _Reading, after: _Reading) -> Usage:
    seconds = max(after.at - before.at, 1e-3)

    def rate(old: Mapping[str, int], new: Mapping[str, int]) -> float:
        """Return the combined rate per second of several counters, given their `old` and `new` values. A
        counter that a restart has reset contributes zero."""
        return sum(max(0, new[key] - old[key]) for key in new if key in old) / seconds

    topology = launcher.topology
    return Usage(
        shards=len(topology.shards),
        nodes=sum(not node.journal_only for node in topology.nodes),
        zones=len(topology.azs),
        memory_bytes=sum(after.memory.values()),
        shard_memory_bytes=max(after.memory.values()),
        written_bytes_s=rate(before.committed, after.committed),
        commands_s=rate(before.commands, after.commands),
        client_bytes_s=rate(before.client_bytes, after.client_bytes),
        snapshot_bytes=snapshot_bytes(launcher),
    )


def snapshot_bytes(launcher: Launcher) -> int:
    """Return the total size of the snapshots in the cluster's store, or 0 if the store cannot be read."""
    from azimuth.cluster.backups.commands.catalog import list_sets
    from azimuth.cluster.backups.commands.locations import open_repository

    try:
        store = open_repository(effective_config(launcher).snapshots.store_in(launcher.directory))
        return sum(found.size for found in list_sets(store).sets)
    except AzimuthError:
        return 0


# -- arithmetic --------------------------------------------------------------------------------------------


def bills(usage: Usage, prices: Prices) -> list[Bill]:
    """Return the estimated monthly bill for `usage` on each AWS service (MemoryDB and ElastiCache). Raises
    ConfigError if a price is missing."""
    found = [_memorydb(usage, prices), _elasticache(usage, prices)]
    return [*found, _elasticache_nodes(usage, prices)] if prices.has_nodes("elasticache") else found


def _line(what: str, quantity: float, unit: str, price: float) -> Line:
    return Line(what, quantity, unit, price, quantity * price)


def _nodes(usage: Usage, prices: Prices, table: str) -> tuple[Line, str]:
    """Estimate the monthly AWS cost of the cluster's nodes, and return the bill item and a warning.

    Uses the smallest node type with enough memory for the largest shard. The warning is "" unless every type
    is too small.
    """
    nodes = prices.nodes(table)
    needed = usage.shard_memory_bytes / GB
    name, memory, hour = next((node for node in nodes if node[1] >= needed), nodes[-1])
    note = "" if memory >= needed else f"a shard has {needed:.1f} GB, more than {name} holds: use more shards"
    return _line(f"{usage.nodes} nodes, {name}", usage.nodes * HOURS, "node hours", hour), note


def _memorydb(usage: Usage, prices: Prices) -> Bill:
    nodes, note = _nodes(usage, prices, "memorydb")
    written = usage.written_bytes_s * SECONDS / GB
    free = prices.number("memorydb", "data_written_free_gb")
    return Bill(
        "Amazon MemoryDB",
        (
            nodes,
            _line(
                f"data written, beyond {free:,.0f} GB",
                max(0.0, written - free),
                "GB",
                prices.number("memorydb", "data_written_gb"),
            ),
            _line(
                "snapshots", usage.snapshot_bytes / GB, "GB", prices.number("memorydb", "snapshot_gb_month")
            ),
            _transfer(usage, prices.number("memorydb", "cross_zone_gb")),
        ),
        note,
    )


def _elasticache(usage: Usage, prices: Prices) -> Bill:
    stored = max(usage.memory_bytes / GB, prices.number("elasticache", "stored_gb_least"))
    kilobytes = usage.client_bytes_s / REQUEST_BYTES
    requests = max(usage.commands_s, kilobytes) * SECONDS / 1e6
    return Bill(
        "Amazon ElastiCache Serverless",
        (
            _line("data stored", stored * HOURS, "GB hours", prices.number("elasticache", "stored_gb_hour")),
            _line("requests", requests, "million", prices.number("elasticache", "million_requests")),
            *_backups_and_transfer(usage, prices),
        ),
        CACHE,
    )


def _elasticache_nodes(usage: Usage, prices: Prices) -> Bill:
    nodes, note = _nodes(usage, prices, "elasticache")
    origin = prices.text("elasticache", "nodes_of")
    notes = [note or CACHE, *([f"prices of nodes: {origin}"] if origin else [])]
    return Bill("Amazon ElastiCache, nodes", (nodes, *_backups_and_transfer(usage, prices)), "; ".join(notes))


def _backups_and_transfer(usage: Usage, prices: Prices) -> tuple[Line, Line]:
    price = prices.number("elasticache", "backup_gb_month")
    return (
        _line("backups", usage.snapshot_bytes / GB, "GB", price),
        _transfer(usage, prices.number("elasticache", "cross_zone_gb")),
    )


def _transfer(usage: Usage, price: float) -> Line:
    crossing = 1 - 1 / usage.zones
    return _line("transfer between zones", usage.client_bytes_s * SECONDS / GB * crossing, "GB", price)
