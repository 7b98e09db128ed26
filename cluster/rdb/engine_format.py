"""The probe that finds out which RDB data an engine reads. A version number does not tell, because patch
releases have changed it.

The probe writes nothing: RESTORE validates a value that has expired, and then drops it. The engine must be a
primary with `sanitize-dump-payload yes`.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, encode_string, is_known_version
from azimuth.cluster.rdb.packed import ListpackForm, in_form
from azimuth.cluster.rdb.payload import make_payload
from azimuth.cluster.rdb.values import Type

_VALUE_BYTES: Final = 16_378
_FORMS: Final = (ListpackForm.PADDED, ListpackForm.UNPADDED)


class EngineFormat(NamedTuple):
    """The RDB version that an engine writes, and the form of listpacks that it reads."""

    version: int
    form: ListpackForm

    @property
    def has_redis_types(self) -> bool:
        """Whether the engine numbers its value types like Redis 7.4 and later."""
        return COMMON_VERSION < self.version < VALKEY_VERSION


DEFAULT_FORMAT: Final = EngineFormat(VALKEY_VERSION, ListpackForm.ANY)  # until an engine has been probed


def probe_commands() -> list[list[bytes]]:
    """Return the commands whose replies `probed_format` needs."""
    body = b"\2\0" + b"\x81f\2" + b"\xf0" + _VALUE_BYTES.to_bytes(4, "little") + bytes(_VALUE_BYTES)
    listpack = (len(body) + 7).to_bytes(4, "little") + body + b"\x7f\xff\xff"  # a hash with one field
    payloads = (make_payload(Type.HASH_LISTPACK, encode_string(in_form(listpack, it))) for it in _FORMS)
    return [[b"FUNCTION", b"DUMP"], *([b"RESTORE", b"probe", b"1", it, b"ABSTTL"] for it in payloads)]


def probed_format(replies: Sequence[object]) -> EngineFormat:
    """Return the format of the engine that has sent `replies` to `probe_commands`. Raises EngineError if it
    does not answer them as any known engine does, or writes a version that Azimuth cannot read."""
    functions, *restores = replies
    if not isinstance(functions, bytes):
        raise EngineError(f"the engine does not answer FUNCTION DUMP: {functions}")
    if not is_known_version(version := int.from_bytes(functions[-10:-8], "little")):
        raise EngineError(
            f"the engine writes RDB version {version}, which this version of azimuth cannot read, so no "
            "snapshot would be accepted: upgrade azimuth, or use an older engine"
        )
    forms = [form for form, reply in zip(_FORMS, restores, strict=True) if reply == b"OK"]
    if not forms:
        raise EngineError(f"the engine cannot restore a value of {_VALUE_BYTES:,} bytes: {restores[0]}")
    return EngineFormat(version, forms[0] if len(forms) == 1 else ListpackForm.ANY)
