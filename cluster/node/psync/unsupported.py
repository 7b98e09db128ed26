"""Finds the writes that a follower's server may be unable to apply.

A replica that fails to apply a command only logs that, and its offset moves on, so it looks in sync while it
lacks data. Such a write is therefore never sent. The follower is disconnected, and cannot resume before it.

The handshake shows only roughly which server a follower is. Tools get every write, because they parse the
stream themselves and report their own errors.
"""

import re
from collections.abc import Sequence
from enum import Enum
from typing import Final, NamedTuple

from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.rdb.encoding import VALKEY_VERSION
from azimuth.cluster.rdb.engine_format import EngineFormat
from azimuth.cluster.rdb.payload import payload_in_form, payload_version
from azimuth.cluster.rdb.values import Type

# A quick filter; values can match too.
CANDIDATE: Final = re.compile(
    rb"\$\d\d?\r\n(?i:restore|ifeq|bypolygon|msetex|hsetex|hgetdel|hpexpireat|hpersist)\r\n"
)


class Server(Enum):
    """A class of followers that accept the same writes, named as in messages."""

    REDIS_7 = "Redis 7 or Valkey 7"
    REDIS_8 = "Redis 8"
    VALKEY_8 = "Valkey 8"
    VALKEY_9_0 = "Valkey 9.0"


class Follower(NamedTuple):
    """What the handshake shows about a follower."""

    server: Server | None = None  # None for a tool, and for a server that has every command
    release: str = ""  # such as "Valkey 9.0.3"
    format: EngineFormat | None = None  # that it certainly reads; None for a tool
    same_form_as: str | None = None  # the version of the node's engine, if its snapshots need no conversion

    @property
    def name(self) -> str:
        return self.release or (self.server.value if self.server else "a tool")


_BEFORE_FIELD_EXPIRY: Final = (Server.REDIS_7, Server.VALKEY_8)


class UnsupportedWrite(AzimuthError):
    """A write that a follower may be unable to apply. With `may_copy_again`, a snapshot can bring its
    result."""

    def __init__(self, follower: str, what: str, *, may_copy_again: bool) -> None:
        advice = "it gets a new copy" if may_copy_again else "use Valkey 9 as the follower"
        super().__init__(f"the follower is {follower}, which may be unable to apply {what}: {advice}")
        self.may_copy_again = may_copy_again


def check_write(server: Server, words: Sequence[bytes]) -> None:
    """Raise UnsupportedWrite if `server` may be unable to apply the effect `words`."""
    name, what = words[0].lower(), ""
    is_valkey_9 = name == b"restore" and payload_version(words[3]) >= VALKEY_VERSION
    if is_valkey_9 and words[3][0] == Type.HASH_EXPIRING and server is not Server.VALKEY_9_0:
        raise UnsupportedWrite(server.value, "RESTORE of a hash with expiring fields", may_copy_again=False)
    if server in _BEFORE_FIELD_EXPIRY and _expires_fields(name, words):
        raise UnsupportedWrite(server.value, "the expiry of a hash field", may_copy_again=False)
    match name:
        case b"restore" if server is Server.REDIS_7 and words[3][0] >= Type.SET_LISTPACK:
            what = "RESTORE of a stream or a small set"
        case b"set" if server is Server.REDIS_7 and b"ifeq" in map(bytes.lower, words[3:]):
            what = "SET with IFEQ"
        case b"geosearchstore" if server is not Server.VALKEY_9_0:
            what = "GEOSEARCHSTORE with BYPOLYGON" if b"bypolygon" in map(bytes.lower, words[3:]) else ""
        case b"hsetex" | b"hpersist" if server in _BEFORE_FIELD_EXPIRY:
            what = name.decode().upper()
        case b"hgetdel" | b"msetex" if server is not Server.REDIS_8:
            what = name.decode().upper()
    if what:
        raise UnsupportedWrite(server.value, what, may_copy_again=True)


def check_payload(follower: Follower, payload: bytes) -> None:
    """Raise UnsupportedWrite if `follower` may be unable to load the relabeled `payload` of a RESTORE. The
    payload cannot be converted, because its length would change."""
    if (reads := follower.format) is None:
        return
    if not reads.reads(version := payload_version(payload)):
        raise UnsupportedWrite(follower.name, f"RESTORE with RDB version {version}", may_copy_again=True)
    if payload_in_form(payload, reads.form) is not payload:
        raise UnsupportedWrite(follower.name, "RESTORE of a value of 16,378 bytes", may_copy_again=True)


def _expires_fields(name: bytes, words: Sequence[bytes]) -> bool:
    return name == b"hpexpireat" or (name == b"hsetex" and b"pxat" in map(bytes.lower, words[2:4]))
