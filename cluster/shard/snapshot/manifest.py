"""The manifest of a shard's snapshot: its fields, encoding and validation.

A snapshot is two files: `NAME.rdb`, which any Valkey can load, and the manifest `NAME.json`. The snapshot
exists once the manifest has its final name, and the data file is durable before that. The manifest ties the
data to the log in three ways:

* by position: `index`, `term` and `offset`;
* by `stream_crc32c`, the running checksum of the effect stream up to `offset`, which proves that the snapshot
  equals that prefix of the log;
* by `digest`, which an engine reports after loading the file. A file from a fork has none (`NO_DIGEST`).

The manifest also has its own checksum, because a flipped digit could make a node reject its own log.

Source: MemoryDB paper (SIGMOD 2024) 4.2, off-box snapshots and their verification; Raft thesis 5.
"""

import hashlib
import json
import re
from collections.abc import Iterable
from dataclasses import asdict, dataclass, field
from typing import Any

from azimuth.cluster.errors import NewerFormat, SnapshotInvalid
from azimuth.cluster.shard.modules import checked_versions
from azimuth.cluster.types import Index, Offset, Term

FORMAT_VERSION = 1
MANIFEST_BYTES_MAX = 1 << 20
CHECKSUM = "manifest_sha256"
NO_DIGEST = "f" * 40  # for a file that no engine has loaded yet: from a fork, or built by a restore
LOAD_INDEX_BYTES = 8  # in front of the manifest in a LOAD entry (bulk_load.py)
DATA_SUFFIX, MANIFEST_SUFFIX = ".rdb", ".json"
_HEX40, _HEX64 = re.compile(r"[0-9a-f]{40}"), re.compile(r"[0-9a-f]{64}")
_HEX = re.compile(r"([0-9a-f]{2})*")


class NewerManifest(NewerFormat, SnapshotInvalid):
    """An intact manifest of a newer release. This release can neither use the snapshot nor remove it."""


@dataclass(frozen=True, slots=True)
class StreamPoint:
    """A position in a shard's Raft log, with the offset and checksum of the replication stream at that
    position."""

    index: Index
    term: Term
    offset: Offset
    crc: int


@dataclass(frozen=True, slots=True)
class Snapshot:
    """A snapshot's manifest. Sizes are in bytes, and digests in lower-case hex."""

    cluster_id: str
    shard: str
    slots: tuple[str, ...]  # "0-8191", "9000"
    index: int  # the last log entry that the snapshot covers
    term: int  # the term of that entry
    offset: int  # the effect stream's offset after that entry
    stream_crc32c: int  # checksum of the effect stream up to `offset`
    digest: str  # DEBUG DIGEST of the data set
    engine_version: str
    size: int  # size of the data file
    sha256: str  # hash of the data file, checked by the receiver of a transfer
    crc32c: int  # checksum of the data file, checked at startup; four times faster than SHA-256
    created_ms: int = 0  # Unix time, for display only
    access: str = ""  # the cluster's access record (access/acl.py) in hex; may be newer than `index`
    members: str = ""  # the membership at `index` (raft/membership.py) in hex; "" if it never changed
    members_index: int = 0  # index of the entry that set this membership
    moves: str = ""  # the shard's record of moved slots (shard/routing/slot_ownership.py) in hex
    following: str = field(default="", repr=False)  # migration/record.py in hex; may hold a password
    modules: tuple[tuple[str, int], ...] = ()  # name and version of those that the engine had loaded, sorted
    history: str = ""  # the history record (shard/history.py) in hex; may be newer than `index`

    @property
    def name(self) -> str:
        """The file name without its suffix. Names sort by index."""
        return snapshot_name(self.index)

    @property
    def has_digest(self) -> bool:
        return self.digest != NO_DIGEST

    @property
    def point(self) -> StreamPoint:
        return StreamPoint(Index(self.index), Term(self.term), Offset(self.offset), self.stream_crc32c)

    def encode(self) -> bytes:
        record = {"format": FORMAT_VERSION, **asdict(self), "slots": list(self.slots)}
        for name in ("following", "history"):
            if not record[name]:  # the key belongs to a later storage format
                del record[name]
        del record["modules"]
        if self.modules:  # likewise
            record["modules"] = dict(self.modules)
        record[CHECKSUM] = checksum(record, CHECKSUM)
        return json.dumps(record, indent=1, sort_keys=True).encode() + b"\n"


def checksum(record: dict[str, Any], but: str) -> str:
    """Return the SHA-256 of the JSON object `record`, excluding the field named by `but`. The object is
    serialised canonically, so reformatting does not change the result."""
    content = {name: value for name, value in record.items() if name != but}
    return hashlib.sha256(json.dumps(content, sort_keys=True, separators=(",", ":")).encode()).hexdigest()


def snapshot_name(index: int) -> str:
    return f"snapshot-{index:012d}"


def decode(data: bytes) -> Snapshot:
    """Parse and validate a manifest. Raises SnapshotInvalid with a one-line reason if it is invalid, or its
    subclass NewerManifest."""
    try:
        record = json.loads(data)
    except ValueError, RecursionError:
        raise SnapshotInvalid("the manifest is not JSON") from None
    if not isinstance(record, dict):
        raise SnapshotInvalid("the manifest is not a JSON object")
    if record.get("format") != FORMAT_VERSION:
        version = record.get("format")
        # A newer format may have another checksum. Only the checksum of this format can prove damage.
        is_damaged = record.get(CHECKSUM) == checksum({**record, "format": FORMAT_VERSION}, CHECKSUM)
        is_newer = type(version) is int and version > FORMAT_VERSION and not is_damaged
        refusal = NewerManifest if is_newer else SnapshotInvalid
        raise refusal(f"the manifest has format {version!r}; this version reads {FORMAT_VERSION}")
    if record.get(CHECKSUM) != checksum(record, CHECKSUM):
        raise SnapshotInvalid("the manifest was altered: its checksum is not that of its text")
    del record["format"], record[CHECKSUM]
    if unknown := sorted(set(record) - {*_KINDS, "modules"}):
        raise NewerManifest(f"the manifest has the unknown key {unknown[0]!r}")
    try:
        modules = tuple(sorted(checked_versions(record.pop("modules", {})).items()))
    except ValueError as error:
        raise SnapshotInvalid(f"the manifest's 'modules' are {error}") from None
    # Older manifests lack these fields.
    for name in ("members", "members_index", "moves", "following", "history"):
        record.setdefault(name, _KINDS[name]())
    for name, kind in _KINDS.items():
        if type(record.get(name)) is not kind:
            raise SnapshotInvalid(f"the manifest's {name!r} is missing or no {kind.__name__}")
    if any(record[name] < 0 for name, kind in _KINDS.items() if kind is int):
        raise SnapshotInvalid("the manifest holds a negative number")
    if not all(isinstance(slot, str) for slot in record["slots"]):
        raise SnapshotInvalid("the manifest's 'slots' are no strings")
    if not _HEX40.fullmatch(record["digest"]) or not _HEX64.fullmatch(record["sha256"]):
        raise SnapshotInvalid("the manifest's digests are no hex numbers of the right length")
    for name in ("access", "members", "moves", "following", "history"):
        if not _HEX.fullmatch(record[name]):
            raise SnapshotInvalid(f"the manifest's {name!r} is no hex number")
    return Snapshot(**{**record, "slots": tuple(record["slots"]), "modules": modules})


_KINDS: dict[str, type[Any]] = {
    "cluster_id": str,
    "shard": str,
    "slots": list,
    "index": int,
    "term": int,
    "offset": int,
    "stream_crc32c": int,
    "digest": str,
    "engine_version": str,
    "size": int,
    "sha256": str,
    "crc32c": int,
    "created_ms": int,
    "access": str,
    "members": str,
    "members_index": int,
    "moves": str,
    "following": str,
    "history": str,
}


def newest(snapshots: Iterable[Snapshot]) -> Snapshot | None:
    return max(snapshots, key=lambda snapshot: (snapshot.index, snapshot.term), default=None)


def decode_load(payload: bytes) -> tuple[Index, Snapshot]:
    """Decode the LOAD log entry that completes a bulk load of an RDB file. Returns `(log index of the file's
    first chunk, the file's manifest)`."""
    return Index(int.from_bytes(payload[:LOAD_INDEX_BYTES], "little")), decode(payload[LOAD_INDEX_BYTES:])
