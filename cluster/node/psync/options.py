"""The options that a follower sets with REPLCONF before it sends PSYNC or SYNC."""

import re
from dataclasses import dataclass
from typing import Final

from azimuth.cluster.errors import ConfigError, Err
from azimuth.cluster.front.protocol.resp import strict_integer
from azimuth.cluster.node.psync.unsupported import Follower, Server
from azimuth.cluster.rdb.encoding import COMMON_VERSION
from azimuth.cluster.rdb.engine_format import REDIS_8_8_FORMAT, EngineFormat, format_of_release
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.shard.routing.slots import SlotRange, parse_slot_range

_HOST: Final = re.compile(rb"[\w.:%-]{1,255}")  # it is shown in INFO, so it must not contain a separator
_SLOTS_BYTES_MAX: Final = 128 << 10
_RELEASE: Final = re.compile(rb"(\d+)\.(\d+)")


@dataclass(slots=True)
class Options:
    """The REPLCONF options of one connection."""

    host: str = ""  # the address to show in INFO, if not that of the connection
    port: int | None = None
    version: bytes = b""  # only Valkey sends it, from release 8 on
    is_redis_8: bool = False
    is_redis_8_8: bool = False  # or later; it shows this only if it loads the copy without a file
    has_psync2: bool = False  # it expects the replication id in +CONTINUE
    is_rdb_only: bool = False
    is_functions_only: bool = False
    # Azimuth's own option. The follower is disconnected when the shard no longer owns all of these slots.
    slots: tuple[SlotRange, ...] = ()

    @property
    def may_be_redis_7_0(self) -> bool:
        """Whether the options are those of a server, not a tool, and do not show that it is newer."""
        return self.port is not None and self.has_psync2 and not (self.version or self.is_redis_8)

    @property
    def older_server(self) -> Server | None:
        """The class of the follower's server. None for a tool, and for a server that applies every write."""
        if self.version:
            found = _RELEASE.match(self.version)
            release = (int(found[1]), int(found[2])) if found else (0, 0)
            return None if release >= (9, 1) else Server.VALKEY_9_0 if release >= (9, 0) else Server.VALKEY_8
        if self.is_redis_8:
            return Server.REDIS_8
        return Server.REDIS_7 if self.may_be_redis_7_0 else None

    def follower(self, engine_version: str, engine: EngineFormat) -> Follower:
        """Describe the follower, compared with an engine of this version and format."""
        server, name = self.older_server, f"Valkey {self.version.decode(errors='replace')}"
        if self.port is None or not (server or self.version):
            return Follower(server=server)
        if self.version:
            reads = engine if name == engine_version else format_of_release(name)
        elif self.is_redis_8_8:
            name, reads = "", REDIS_8_8_FORMAT
        else:  # Redis does not send its version, and Redis 8 has both forms
            name, reads = "", EngineFormat(12, ListpackForm.UNKNOWN) if self.is_redis_8 else None
        reads = reads or EngineFormat(COMMON_VERSION, ListpackForm.PADDED)
        return Follower(server, name, reads, engine_version if reads.form is engine.form else None)

    def set(self, name: bytes, value: bytes) -> None:
        """Set the option `name`, given in lower case. Raises Err if it is unknown or `value` is invalid."""
        match name:
            case b"listening-port":
                self.port = _integer(value, 65535)
            case b"ip-address":
                if not _HOST.fullmatch(value):
                    raise Err("REPLCONF ip-address is not a host name or an address")
                self.host = value.decode()
            case b"capa":  # unknown capabilities are ignored
                self.has_psync2 |= value.lower() == b"psync2"
                self.is_redis_8 |= value.lower() == b"rdb-channel-repl"
            case b"version":
                self.version = value[:32]
            case b"rdb-only":
                self.is_rdb_only = bool(_integer(value, 1))
            case b"rdb-filter-only":
                if value.lower().split() != [b"functions"]:
                    raise Err(f"Unrecognized rdb-filter-only option: {_shown(value)}")
                self.is_functions_only = True
            case b"slots":
                self.slots = _slot_ranges(value)
            case b"rdb-no-checksum":  # this and rdb-no-compress only permit a faster file
                self.is_redis_8 = self.is_redis_8_8 = True
            case b"set-cluster-node-id" | b"rdb-no-compress":
                pass
            case _:
                raise Err(f"Unrecognized REPLCONF option: {_shown(name)}")


def _integer(value: bytes, maximum: int) -> int:
    number = strict_integer(value)
    if number is None or not 0 <= number <= maximum:
        raise Err("value is not an integer or out of range")
    return number


def _slot_ranges(value: bytes) -> tuple[SlotRange, ...]:
    """Parse slot ranges such as `0-5460,7000`. Raises Err if they are invalid."""
    if len(value) > _SLOTS_BYTES_MAX:
        raise Err("REPLCONF slots: the list is too long")
    try:
        return tuple(parse_slot_range(text) for text in value.decode(errors="replace").split(","))
    except ConfigError as error:
        raise Err(f"REPLCONF slots: {error}") from None


def _shown(word: bytes) -> str:
    return word[:128].decode(errors="replace")
