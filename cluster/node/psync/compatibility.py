"""Adapts snapshots and DUMP payloads for followers whose server differs from the engine.

A server refuses data with an RDB version that it does not know, even if it could read all of it. For a
payload in the stream it only logs the error, and the key is then missing. So followers get the oldest version
that fits the data, which changes no length. A snapshot also gets the follower's form of listpacks.

Redis 8 has both forms, and does not send its release. If the form matters, it gets the form of Redis 8.8
under that release's RDB version, so that an older server refuses the file instead of crashing at a read. That
server has deleted its data by then, so this is never tried on a follower that has a copy of the shard.
"""

from typing import Final

from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.node.psync.unsupported import Follower, Server
from azimuth.cluster.rdb.encoding import COMMON_VERSION, REDIS_VERSION_MAX, VALKEY_VERSION, RdbError, crc64
from azimuth.cluster.rdb.engine_format import DEFAULT_FORMAT, REDIS_8_8_FORMAT
from azimuth.cluster.rdb.file_conversion import FileConverter, two_forms_refusal
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.rdb.parser import Aux, Event, LargeRecord, Library, Parser, Records, split_record
from azimuth.cluster.rdb.payload import payload_version
from azimuth.cluster.rdb.values import Type

REDIS_7_0_VERSION: Final = 10
REDIS_7_4_VERSION, _REDIS_7_4_TYPES = 12, (24, 25)
# The newest version that some server of each class loads. Redis does not send its release.
_VERSIONS_MAX: Final[dict[Server | None, int]] = {
    Server.REDIS_7: REDIS_7_4_VERSION,
    Server.REDIS_8: REDIS_VERSION_MAX,
}
REDIS_7_0_HEADER: Final = b"REDIS0010"
REDIS_8_8_HEADER: Final = b"REDIS%04d" % REDIS_8_8_FORMAT.version
CHECKSUM_BYTES: Final = 8  # all zero: the file has no checksum
_PAYLOAD_TRAILER_BYTES: Final = 2 + CHECKSUM_BYTES  # the version and the checksum


def functions_rdb(payload: bytes) -> bytes:
    """Convert the payload of FUNCTION DUMP to an RDB file with the same libraries and no keys."""
    return REDIS_7_0_HEADER + payload[:-_PAYLOAD_TRAILER_BYTES] + b"\xff" + bytes(CHECKSUM_BYTES)


def relabel_payload(words: list[bytes]) -> None:
    """Give the payload of a RESTORE or FUNCTION RESTORE the oldest version that fits. Other commands are left
    unchanged."""
    if words[0].lower() == b"restore" and words[3][0] < Type.HASH_EXPIRING:
        version = REDIS_7_0_VERSION if words[3][0] < Type.SET_LISTPACK else COMMON_VERSION
        words[3] = _with_version(words[3], version)
    elif words[0].lower() == b"restore" and words[3][0] == Type.HASH_EXPIRING:
        words[3] = _with_version(words[3], VALKEY_VERSION)
    elif words[0].lower() == b"restore" and words[3][0] in _REDIS_7_4_TYPES:
        is_redis = payload_version(words[3]) < VALKEY_VERSION
        words[3] = _with_version(words[3], REDIS_7_4_VERSION) if is_redis else words[3]
    elif words[0].lower() == b"function" and words[1].lower() == b"restore":
        words[2] = _with_version(words[2], REDIS_7_0_VERSION)


def _with_version(payload: bytes, version: int) -> bytes:
    body, old = payload[:-_PAYLOAD_TRAILER_BYTES], payload[-_PAYLOAD_TRAILER_BYTES:-CHECKSUM_BYTES]
    if int.from_bytes(old, "little") <= version:
        return payload
    body += version.to_bytes(2, "little")
    return body + crc64(body).to_bytes(CHECKSUM_BYTES, "little")


class FileCheck:
    """A pass over an RDB file that finds out whether a follower can load it, and what conversion it needs.

    Once `is_done`, `form` is the one to convert the file to, or ANY, and `added_bytes` its change in size.
    `header` replaces the file's own unless it is empty. If `next_pass` is set, that check decides instead.
    """

    def __init__(self, follower: Follower, writer: str, *, for_redis_7_0: bool, has_copy: bool) -> None:
        """`writer` is the version of the engine that has written the file. `has_copy` means that the follower
        has earlier data of this shard."""
        self.next_pass: FileCheck | None = None
        self._header, self._has_copy = b"", has_copy
        self.form, self.added_bytes = ListpackForm.ANY, 0
        self.redis_7_0 = Redis70Check() if for_redis_7_0 else None
        self._follower, self._reads = follower, follower.format or DEFAULT_FORMAT
        if writer == follower.same_form_as:
            self._reads = self._reads._replace(form=ListpackForm.ANY)
        self._converter: FileConverter | None = FileConverter(self._reads.form) if follower.format else None

    @property
    def is_done(self) -> bool:
        return self._converter is None and (self.redis_7_0 is None or self.redis_7_0.result is not None)

    @property
    def header(self) -> bytes:
        return REDIS_7_0_HEADER if self.redis_7_0 and self.redis_7_0.result else self._header

    def feed(self, chunk: bytes, *, is_last: bool) -> None:
        """Check the next bytes of the file. Raises SnapshotInvalid if the follower cannot load it."""
        if self.redis_7_0 is not None and self.redis_7_0.result is None:
            self.redis_7_0.feed(chunk)
        if (converter := self._converter) is None:
            return
        try:
            converter.feed(chunk)
        except RdbError as error:
            raise SnapshotInvalid(f"the snapshot cannot be read: {error}") from None
        name, version = self._follower.name, converter.parser.version
        may_be_newer = version <= _VERSIONS_MAX.get(self._follower.server, 0)
        if not (self._reads.reads(version) or may_be_newer):
            advice = "use the cluster's own engine version as the follower"
            raise SnapshotInvalid(
                f"the follower is {name}, which cannot load RDB version {version}: {advice}"
            )
        if converter.has_converted and self._reads.form is ListpackForm.UNKNOWN:
            self.next_pass = self._check_for_redis_8_8(version, converter.first_key)
        elif is_last and converter.has_converted:
            self.form, self.added_bytes = self._reads.form, converter.added_bytes
        if is_last or self.next_pass or (version and self._reads.form is ListpackForm.ANY):
            self._converter = None

    def _check_for_redis_8_8(self, version: int, key: bytes) -> FileCheck:
        """Return the check of a file that only Redis 8.8 and later will load, because `key` has two forms.
        Raises SnapshotInvalid if that could cost an older follower its copy."""
        is_older = version < REDIS_8_8_FORMAT.version
        if is_older and self._has_copy:
            raise SnapshotInvalid(
                f"{two_forms_refusal(key)}; Redis 8 does not send its version, so set `repl-diskless-load "
                "swapdb` on Redis 8.8 or later, or use Valkey as the follower"
            )
        follower = self._follower._replace(format=REDIS_8_8_FORMAT)
        check = FileCheck(follower, "", for_redis_7_0=False, has_copy=self._has_copy)
        check._header = REDIS_8_8_HEADER if is_older else b""
        return check


class Redis70Check:
    """A pass over an RDB file that finds out whether Redis 7.0 can read all of its records.

    `result` is None until that is known.
    """

    def __init__(self) -> None:
        self.result: bool | None = None
        self._parser = Parser()

    def feed(self, chunk: bytes) -> None:
        """Check the next bytes of the file."""
        try:
            is_readable = all(map(_is_readable, self._parser.feed(chunk)))
        except RdbError:
            is_readable = False
        if not is_readable or self._parser.version > COMMON_VERSION:
            self.result = False
        elif self._parser.is_complete:
            self.result = True


def _is_readable(event: Event) -> bool:
    match event:
        case Records():
            return all(split_record(record)[1] < Type.SET_LISTPACK for record in event.records)
        case LargeRecord():
            return split_record(event.head)[1] < Type.SET_LISTPACK
        case _:
            return isinstance(event, Aux | Library)
