"""The probe that finds out which RDB data an engine reads. A version number does not tell, because patch
releases have changed it.

The probe writes nothing: RESTORE validates a value that has expired, and then drops it. A replica keeps it,
as PROBE_KEY. The engine must have `sanitize-dump-payload yes`.
"""

import re
from collections.abc import Sequence
from typing import Final, NamedTuple

from azimuth.cluster.errors import EngineError
from azimuth.cluster.rdb.encoding import COMMON_VERSION, VALKEY_VERSION, encode_string, is_known_version
from azimuth.cluster.rdb.packed import ListpackForm, in_form
from azimuth.cluster.rdb.payload import make_payload
from azimuth.cluster.rdb.values import Type

PROBE_KEY: Final = b"probe"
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

    def reads(self, version: int) -> bool:
        """Return whether the engine loads data of the RDB `version`."""
        is_of_other_product = COMMON_VERSION < version < VALKEY_VERSION <= self.version
        return version <= self.version and not is_of_other_product


DEFAULT_FORMAT: Final = EngineFormat(VALKEY_VERSION, ListpackForm.ANY)  # until an engine has been probed
REDIS_8_8_FORMAT: Final = EngineFormat(14, ListpackForm.UNPADDED)


# For servers that cannot be probed: the first release with each format. Valkey 9.1.3 has a fix for old data.
_RELEASES: Final = {
    "valkey": {
        (7, 2, 0): EngineFormat(COMMON_VERSION, ListpackForm.PADDED),
        (9, 0, 0): EngineFormat(VALKEY_VERSION, ListpackForm.PADDED),
        (9, 1, 0): EngineFormat(VALKEY_VERSION, ListpackForm.UNPADDED),
        (9, 1, 3): EngineFormat(VALKEY_VERSION, ListpackForm.PADDED),
        (9, 2, 0): EngineFormat(81, ListpackForm.PADDED),
    },
    "redis": {
        (7, 0, 0): EngineFormat(10, ListpackForm.PADDED),
        (7, 2, 0): EngineFormat(COMMON_VERSION, ListpackForm.PADDED),
        (7, 4, 0): EngineFormat(12, ListpackForm.PADDED),
        (8, 6, 0): EngineFormat(13, ListpackForm.PADDED),
        (8, 8, 0): REDIS_8_8_FORMAT,
    },
}
_RELEASE: Final = re.compile(r"(valkey|redis)[ -](\d{1,4})\.(\d{1,4})\.(\d{1,4})", re.IGNORECASE)


def format_of_release(name: str) -> EngineFormat | None:
    """Return the format of a server such as "Valkey 9.0.3". Returns None for an unknown or too old one."""
    if (found := _RELEASE.fullmatch(name)) is None:
        return None
    formats, release = _RELEASES[found[1].lower()], tuple(map(int, found.groups()[1:]))
    return next((formats[first] for first in reversed(formats) if first <= release), None)


def probe_commands() -> list[list[bytes]]:
    """Return the commands whose replies `probed_format` needs."""
    body = b"\2\0" + b"\x81f\2" + b"\xf0" + _VALUE_BYTES.to_bytes(4, "little") + bytes(_VALUE_BYTES)
    listpack = (len(body) + 7).to_bytes(4, "little") + body + b"\x7f\xff\xff"  # a hash with one field
    payloads = (make_payload(Type.HASH_LISTPACK, encode_string(in_form(listpack, it))) for it in _FORMS)
    return [
        [b"FUNCTION", b"DUMP"],
        *([b"RESTORE", PROBE_KEY, b"1", it, b"ABSTTL", b"REPLACE"] for it in payloads),
    ]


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
