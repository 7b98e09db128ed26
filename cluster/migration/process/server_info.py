"""The facts that a migration reads from a server's reply to INFO."""

import re
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.errors import clipped, one_line
from azimuth.cluster.front.rules.rule_table import replicates_expiring_fields_wrongly
from azimuth.cluster.migration.link import ServerState
from azimuth.cluster.migration.process.config import Address

_FIELD_EXPIRY: Final = frozenset({"hexpire", "hexpireat", "hpexpire", "hpexpireat", "hgetex", "hsetex"})


@dataclass(frozen=True, slots=True)
class ServerInfo:
    """A server's reply to INFO."""

    address: Address
    text: str

    def field(self, name: str) -> str:
        found = re.search(rf"^{name}:([^\r\n]*)", self.text, re.M)
        return found[1] if found else ""

    def number(self, name: str) -> int:
        """Return the integer field `name`, or 0 if the server does not report it."""
        found = re.match(r"\d{1,18}", self.field(name))
        return int(found[0]) if found else 0

    @property
    def version(self) -> str:
        valkey = self.field("valkey_version")
        engine = clipped(one_line(f"Valkey {valkey}" if valkey else f"Redis {self.field('redis_version')}"))
        return f"Azimuth ({engine})" if self.is_azimuth else engine

    @property
    def is_azimuth(self) -> bool:
        return bool(self.field("native_fallback_percent"))

    @property
    def is_cluster(self) -> bool:
        return self.field("cluster_enabled") == "1"

    @property
    def replication_id(self) -> str:
        return self.field("master_replid")

    @property
    def offset(self) -> int:
        return self.number("master_repl_offset")

    @property
    def is_shutting_down(self) -> bool:
        """Whether the server waits for its replicas before it exits. It takes no writes meanwhile."""
        return bool(self.field("shutdown_in_milliseconds"))

    @property
    def keys(self) -> dict[int, int]:
        """The number of keys in each database that has some."""
        found = re.findall(r"^db(\d{1,9}):keys=(\d{1,18})", self.text, re.M)
        return {int(database): int(count) for database, count in found if int(count)}

    @property
    def needs_rdb_of_valkey_9(self) -> bool:
        """Whether the server is a Valkey with expiring hash fields, which older RDB versions cannot hold."""
        return re.search(r"^db\d+:.*keys_with_volatile_items=[1-9]", self.text, re.M) is not None

    @property
    def wrong_fields_problem(self) -> str:
        """A message if this primary may have replicated a hash field wrongly, or "". Its stream does not
        show that, so the message follows from its version and from INFO commandstats."""
        called = set(re.findall(r"^cmdstat_(\w+):calls=[1-9]", self.text, re.M))
        has_expiry = called & _FIELD_EXPIRY or re.search(r"(subexpiry|volatile_items)=[1-9]", self.text)
        wrong = {"hincrbyfloat", *(("hincrby", "hsetex") if self.field("valkey_version") else ())} & called
        if not (has_expiry and wrong and replicates_expiring_fields_wrongly(self.version)):
            return ""
        return (
            f"{self.address} has expiring hash fields and has run {', '.join(sorted(wrong)).upper()}, for "
            f"which {self.version} can replicate a wrong value or expiry time. Upgrade the source to Redis "
            "7.4.6 or 8.2, or Valkey 9.0.2, and start a new migration; or use `azimuth snapshot import`"
        )

    @property
    def state(self) -> ServerState:
        """The facts that show a following shard whether the server has lost its data, or lacks new writes."""
        # Servers before Redis 7 do not count the loaded keys, and none counts those of an append-only file.
        counts_loaded = self.field("rdb_last_load_keys_loaded") and self.field("aof_enabled") == "0"
        loaded = self.number("rdb_last_load_keys_loaded") + self.number("rdb_last_load_keys_expired")
        return ServerState(
            run_id=clipped(self.field("run_id")),
            keys=sum(self.keys.values()),
            loaded_keys=loaded if counts_loaded and not self.is_azimuth else None,
            previous_id=self.field("master_replid2"),
            previous_offset=self.number("second_repl_offset") - 1,
            problem=self._replication_problem(),
            is_replica=self.field("role") == "slave" and not self.is_azimuth,
            is_azimuth=self.is_azimuth,
        )

    def _replication_problem(self) -> str:
        """Return a message if this server is a replica that has no link to its primary, or ""."""
        if self.field("master_link_status") != "down":
            return ""
        return (
            f"{self.address} is a replica whose link to {clipped(one_line(str(self.primary)))} is down "
            "(master_link_status:down), so new writes do not arrive. Repair that link, or run `azimuth "
            "replication start` with the primary's address"
        )

    @property
    def modules(self) -> set[str]:
        return {clipped(one_line(name)) for name in re.findall(r"^module:name=([^,]+)", self.text, re.M)}

    @property
    def primary(self) -> Address | None:
        """The address of this replica's primary. None if the server is no replica."""
        if self.field("role") == "master":
            return None
        return Address(self.field("master_host"), self.number("master_port"))

    @property
    def replicas(self) -> list[Address]:
        found = re.findall(r"^slave\d+:ip=([^,\s]+),port=(\d{1,5})", self.text, re.M)
        return [Address(host, int(port)) for host, port in found if 0 < int(port) < 65536]

    @property
    def history(self) -> set[str]:
        """The ids of the server's replication stream, and of the stream that it continues after a
        failover."""
        return {each for each in (self.replication_id, self.field("master_replid2")) if each.strip("0")}

    def is_same_process(self, other: ServerInfo) -> bool:
        """Return whether `other` was read at the same address, with no restart in between."""
        return (self.address, self.field("run_id")) == (other.address, other.field("run_id"))

    def continues(self, replication_id: str, offset: int) -> bool:
        """Return whether the server's stream is the stream `replication_id`, or branched off it at or after
        `offset`."""
        if replication_id == self.replication_id:
            return True
        return replication_id in self.history and offset < self.number("second_repl_offset")
