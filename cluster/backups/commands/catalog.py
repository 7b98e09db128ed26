"""The manifest of a user snapshot, and the operations on snapshots that need no cluster.

    NAME/manifest.json          written last, removed first
    NAME/<attempt>/0001.rdb     one RDB file a shard; `<attempt>` is 16 hex digits
    NAME/<attempt>/claim        exists while a command writes into the folder (claims.py)

The manifest names the cluster, contains each shard's own manifest (cluster/shard/snapshot/manifest.py) and
carries its own SHA-256. Names chosen by users consist of letters, digits and `-`. Automatic names are
`automatic.CLUSTER-DATE`, so the two cannot collide. The manifest of an encrypted snapshot (data_files.py)
holds the wrapped data key. Format 2 has added that key, and format 3 the profile (backups/profile.py).

A store may be any directory and may contain other files. Only files with the names above are ever touched.
"""

import errno
import hashlib
import json
import os
import re
import secrets
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Final

from azimuth.cluster.backups.commands.claims import claim_key, holding_claim, revoke_abandoned
from azimuth.cluster.backups.commands.data_files import (
    DataFile,
    WrappedKey,
    decode_key,
    encrypted,
    make_key,
    open_key,
    seal,
    stored_size,
    unseal,
)
from azimuth.cluster.backups.commands.store import (
    FolderUnreadable,
    ObjectExists,
    ObjectMissing,
    SnapshotRepository,
    StoreError,
)
from azimuth.cluster.backups.profile import decode_profile
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.shard.routing.slots import check_coverage, parse_slot_range
from azimuth.cluster.shard.snapshot.manifest import NewerManifest, Snapshot, checksum, decode
from azimuth.cluster.system.directory import sync_directory
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.wal.encryption import FileKeys

FORMAT_VERSION, ENCRYPTED_FORMAT_VERSION, PROFILE_FORMAT_VERSION = 1, 2, 3
MANIFEST: Final = "manifest.json"
NAME_CHARS_MAX: Final = 255
_NAME: Final = re.compile(r"[A-Za-z0-9-]{1,255}")
_AUTOMATIC: Final = re.compile(r"automatic\.[A-Za-z0-9_.-]{1,63}-\d{4}-\d\d-\d\d")
_FILE: Final = re.compile(r"[0-9a-f]{16}/[0-9]{4}\.rdb")
_SHARD: Final = re.compile(r"[0-9]{4}")
# Matches every key written under a snapshot's name. `.new-…` is a directory store's temporary file
# (store.py).
_OURS: Final = re.compile(
    r"manifest\.json|[0-9a-f]{16}/([0-9]{4}\.rdb|claim)|([0-9a-f]{16}/)?\.new-[0-9a-f]{16}"
)

# A progress callback: the activity, the amount done, and the total (in bytes or keys; 0 if unknown).
Report = Callable[[str, int, int], None]


def no_report(what: str, done: int, total: int) -> None:
    """Ignore a progress report."""


class IncompleteData(SnapshotInvalid):
    """A restore was refused, because its data are marked as incomplete."""

    def __init__(self, what: str, reason: str, advice: str = "") -> None:
        ways_out = filter(
            None, [advice, "`azimuth snapshot restore --allow-incomplete` restores them anyway"]
        )
        super().__init__(f"{what} has incomplete data: {reason}. {'; '.join(ways_out)}")


@dataclass(frozen=True, slots=True)
class Piece:
    """The data file and manifest of one shard in a snapshot."""

    file: str  # object key relative to "NAME/"
    snapshot: Snapshot
    history: str = ""  # shard/history.py in hex; not in `snapshot`, because a restore begins a new history


@dataclass(frozen=True, slots=True)
class StoredProfile:
    """The users and settings in a snapshot (snapshot_profile.py)."""

    text: str = field(repr=False)  # encrypted like the data files
    # Whether a release that would ignore them must refuse the snapshot. False while a node runs such a one.
    is_required: bool = True


@dataclass(frozen=True, slots=True)
class SnapshotSet:
    """The manifest of a user snapshot, which covers all shards of a cluster."""

    name: str
    cluster_name: str
    cluster_id: str
    created_ms: int  # Unix time
    pieces: tuple[Piece, ...]  # sorted by shard
    key: WrappedKey | None = None  # key of the data files; None if they are unencrypted
    incomplete: str = ""  # why the cluster's data were incomplete, such as an unfinished copy of a source
    lineage: tuple[str, ...] = ()  # of an automatic snapshot (automatic.py); its own id is the last
    profile: StoredProfile | None = None
    is_consistent_cut: bool = False  # all shards are known to be from one instant (consistent_cut.py)

    @property
    def size(self) -> int:
        """The total size of the data files in bytes."""
        return sum(piece.snapshot.size for piece in self.pieces)

    @property
    def engine_version(self) -> str:
        """The versions of the engines that wrote the snapshot. Shards may differ during an upgrade."""
        return ", ".join(sorted({piece.snapshot.engine_version for piece in self.pieces}))

    @property
    def shards_without_digest(self) -> list[str]:
        """The shards whose node lacked the memory to load the file and compute its digest."""
        return [piece.snapshot.shard for piece in self.pieces if not piece.snapshot.has_digest]

    @property
    def automatic(self) -> bool:
        return _AUTOMATIC.fullmatch(self.name) is not None

    def encode(self) -> bytes:
        record: dict[str, Any] = {
            "format": FORMAT_VERSION,
            **self._encryption(),
            **({"profile": self.profile.text} if self.profile else {}),
            **({"format": PROFILE_FORMAT_VERSION} if self.profile and self.profile.is_required else {}),
            **({"incomplete": self.incomplete} if self.incomplete else {}),
            **({"lineage": " ".join(self.lineage)} if self.lineage else {}),
            **({"consistent_cut": True} if self.is_consistent_cut else {}),
            "name": self.name,
            "cluster_name": self.cluster_name,
            "cluster_id": self.cluster_id,
            "created_ms": self.created_ms,
            "engine_version": self.engine_version,
            "shards": [
                {"file": piece.file, "manifest": json.loads(piece.snapshot.encode())}
                | ({"history": piece.history} if piece.history else {})
                for piece in self.pieces
            ],
        }
        record["sha256"] = checksum(record, "sha256")
        return json.dumps(record, indent=1, sort_keys=True).encode() + b"\n"

    def _encryption(self) -> dict[str, Any]:
        return (
            {} if self.key is None else {"format": ENCRYPTED_FORMAT_VERSION, "encryption": self.key.encode()}
        )


def check_name(name: str) -> str:
    """Validate the name for a new snapshot and return it. Raises ConfigError if it is invalid."""
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"snapshot name {name[:80]!r}: must be letters, digits and '-', at most {NAME_CHARS_MAX} of them"
        )
    return name


def check_any_name(name: str) -> str:
    """Validate the name of an existing snapshot, which may be automatic, and return it. Raises ConfigError if
    it is invalid."""
    return name if _AUTOMATIC.fullmatch(name) else check_name(name)


def decode_set(name: str, data: bytes) -> SnapshotSet:
    """Parse and validate the manifest of snapshot `name`. Raises SnapshotInvalid with a one-line reason if it
    is invalid."""
    try:
        return _decode_set(name, data)
    except SnapshotInvalid as error:
        raise SnapshotInvalid(f"snapshot {name}: {error}") from None


def _decode_set(name: str, data: bytes) -> SnapshotSet:
    try:
        record = json.loads(data)
    except ValueError, RecursionError:
        raise SnapshotInvalid("the manifest is not JSON (truncated?)") from None
    version = record.get("format") if isinstance(record, dict) else None
    if version not in (FORMAT_VERSION, ENCRYPTED_FORMAT_VERSION, PROFILE_FORMAT_VERSION):
        is_newer = type(version) is int and version > PROFILE_FORMAT_VERSION
        raise (NewerManifest if is_newer else SnapshotInvalid)(
            f"the manifest has format {version!r}; this version reads up to {PROFILE_FORMAT_VERSION}"
        )
    if record.get("sha256") != checksum(record, "sha256"):
        raise SnapshotInvalid("the manifest was altered: its checksum is not that of its text")
    # The manifest is undamaged, but another program may have written it.
    for key, kind in (("name", str), ("cluster_name", str), ("cluster_id", str), ("created_ms", int)):
        if type(record.get(key)) is not kind:
            raise SnapshotInvalid(f"the manifest's {key!r} is missing or no {kind.__name__}")
    if record["name"] != name:
        raise SnapshotInvalid(f"the manifest is that of snapshot {record['name'][:80]!r}")
    shards = record.get("shards")
    if not isinstance(shards, list) or not shards:
        raise SnapshotInvalid("the manifest names no shards")
    pieces = tuple(_decode_piece(each) for each in shards)
    is_encrypted = version == ENCRYPTED_FORMAT_VERSION or "encryption" in record
    encryption = _decode_key(record.get("encryption")) if is_encrypted else None
    is_required, profile = version == PROFILE_FORMAT_VERSION, record.get("profile")
    found = SnapshotSet(
        name,
        record["cluster_name"],
        record["cluster_id"],
        record["created_ms"],
        pieces,
        encryption,
        str(record.get("incomplete", "")),
        tuple(str(record.get("lineage", "")).split()),
        StoredProfile(str(profile), is_required) if is_required or profile else None,
        is_consistent_cut=record.get("consistent_cut") is True,
    )
    check_pieces(found)
    return found


def _decode_key(record: object) -> WrappedKey:
    with suppress(KeyError, TypeError, ValueError):
        if (
            isinstance(record, dict)
            and isinstance(record["key"], str)
            and isinstance(record["provider"], str)
        ):
            return decode_key(record)
    raise SnapshotInvalid("the manifest does not say how the data are encrypted")


def _decode_piece(record: object) -> Piece:
    if not isinstance(record, dict) or not isinstance(file := record.get("file"), str):
        raise SnapshotInvalid("the manifest names a shard without a file")
    if not _FILE.fullmatch(file):
        raise SnapshotInvalid(f"the manifest names the impossible file {file[:80]!r}")
    return Piece(file, decode(json.dumps(record.get("manifest")).encode()), str(record.get("history", "")))


def check_pieces(found: SnapshotSet) -> None:
    """Raise SnapshotInvalid unless the per-shard parts of a snapshot all belong to the same cluster and
    together cover every slot exactly once."""
    shards = [piece.snapshot.shard for piece in found.pieces]
    for piece in found.pieces:
        snapshot = piece.snapshot
        if not _SHARD.fullmatch(snapshot.shard):
            raise SnapshotInvalid(f"the manifest names the impossible shard {snapshot.shard[:80]!r}")
        if snapshot.cluster_id != found.cluster_id:
            raise SnapshotInvalid(
                f"shard {snapshot.shard} is of cluster {snapshot.cluster_id}, not of {found.cluster_id}"
            )
    if sorted(set(shards)) != shards:
        raise SnapshotInvalid("the manifest's shards are not in order")
    try:
        check_coverage([parse_slot_range(text) for piece in found.pieces for text in piece.snapshot.slots])
    except ConfigError as error:
        raise SnapshotInvalid(f"a shard is missing: {error}") from None


# -- a store's snapshots -----------------------------------------------------------------------------------


def new_attempt() -> str:
    """Return a random directory name for the data files of one attempt to create or copy a snapshot."""
    return secrets.token_hex(8)


def load_set(store: SnapshotRepository, name: str) -> SnapshotSet:
    """Read the manifest of snapshot `name`. Raises ConfigError if there is no such snapshot, and
    SnapshotInvalid if the manifest is invalid."""
    check_any_name(name)
    try:
        data = store.read(f"{name}/{MANIFEST}")
    except ObjectMissing:
        raise ConfigError(f"no snapshot {name} in {store.location}") from None
    return decode_set(name, data)


def check_complete(found: SnapshotSet) -> None:
    """Raise IncompleteData if the snapshot's data are marked as incomplete."""
    if found.incomplete:
        raise IncompleteData(f"snapshot {found.name}", found.incomplete)


def _is_ours(key: str) -> bool:
    """Return whether `key` is a path that Azimuth uses for snapshot files in a store."""
    return _OURS.fullmatch(key.partition("/")[2]) is not None


def check_free(store: SnapshotRepository, name: str) -> None:
    """Raise ConfigError if `name` is already taken in the store, either by a snapshot or by unrelated
    files."""
    keys = [each.key for each in store.list(f"{name}/")]
    foreign = next((key for key in keys if not _is_ours(key)), None)
    if foreign is not None:
        raise ConfigError(
            f"{store.location}: {foreign[:200]!r} exists and is not a snapshot: choose another name or store"
        )
    if f"{name}/{MANIFEST}" in keys:
        raise ConfigError(
            f"snapshot {name} is there already in {store.location}: delete it, or choose another"
        )


@dataclass(frozen=True, slots=True)
class Listing:
    sets: list[SnapshotSet]  # oldest first
    damaged: dict[str, str]  # name -> what is wrong with the manifest or a data file
    unfinished: list[str]  # names that have only snapshot files, but no manifest
    unreadable: dict[str, str] = field(default_factory=dict)  # name -> why the folder cannot be listed


def list_sets(store: SnapshotRepository) -> Listing:
    """List the snapshots of a store. Other folders are not entered, because a log archive can be large."""
    folders = [name for name in store.folders("") if _NAME.fullmatch(name) or _AUTOMATIC.fullmatch(name)]
    sizes: dict[str, int] = {}
    unreadable = {}
    for name in folders:
        try:
            sizes.update(store.list(f"{name}/"))
        except FolderUnreadable as error:  # it may belong to another user or program
            unreadable[name] = str(error)
    names: dict[str, list[str]] = {}
    for key in sizes:
        names.setdefault(key.partition("/")[0], []).append(key)
    complete = sorted(name for name, keys in names.items() if f"{name}/{MANIFEST}" in keys)
    sets, damaged = [], {}
    for name in complete:
        try:
            found = load_set(store, name)
            _check_sizes(found, sizes)
            sets.append(found)
        except SnapshotInvalid as error:
            damaged[name] = str(error)
        except ConfigError:
            continue  # deleted meanwhile
    sets.sort(key=lambda each: (each.created_ms, each.name))
    unfinished = sorted(name for name in names.keys() - complete if all(map(_is_ours, names[name])))
    return Listing(sets, damaged, unfinished, unreadable)


def delete_set(store: SnapshotRepository, name: str, *, only_unfinished: bool = False) -> bool:
    """Delete a snapshot or the leftovers of an unfinished one, and return whether it was complete.

    Files under that name that are not snapshot files are kept. Raises ConfigError if there is no snapshot of
    that name, if a command is writing it, or if it is complete despite `only_unfinished`.
    """
    check_any_name(name)
    manifest, keys = _read_manifest(store, name), keys_of(store, name)
    _check_snapshot(store, name, keys)
    for claim in revoke_abandoned(store, keys).values():
        raise ConfigError(f"snapshot {name} {claim.describe()}")
    if _read_manifest(store, name) != manifest or (only_unfinished and manifest is not None):
        raise _overtaken(store, name)
    if manifest is not None:
        store.delete(f"{name}/{MANIFEST}")
    for key in keys:
        if _is_ours(key) and key != f"{name}/{MANIFEST}":
            store.delete(key)
    return manifest is not None


def keys_of(store: SnapshotRepository, name: str) -> list[str]:
    """Return the keys of all objects in the folder of snapshot `name`."""
    return [each.key for each in store.list(f"{name}/")]


def _read_manifest(store: SnapshotRepository, name: str) -> bytes | None:
    try:
        return store.read(f"{name}/{MANIFEST}")
    except ObjectMissing:
        return None


def _check_snapshot(store: SnapshotRepository, name: str, keys: Sequence[str]) -> None:
    """Raise ConfigError unless the files stored under `name` are a snapshot, complete or unfinished. `keys`
    lists the paths of those files."""
    # A `manifest.json` alone proves nothing, because other programs use that name too.
    if all(map(_is_ours, keys)) and any(key != f"{name}/{MANIFEST}" for key in keys):
        return
    try:
        load_set(store, name)
    except SnapshotInvalid as error:
        raise ConfigError(f"{error}; it may not be Azimuth's, so delete it by hand") from None


def publish(store: SnapshotRepository, found: SnapshotSet) -> None:
    """Complete a snapshot by writing its manifest to the store. Raises ConfigError if a concurrent command
    created a snapshot of that name first."""
    key, data = f"{found.name}/{MANIFEST}", found.encode()
    try:
        store.create(key, data)
    except ObjectExists:
        if store.read(key) != data:  # equal data: the store's client retried after a lost reply
            raise _overtaken(store, found.name) from None


def _overtaken(store: SnapshotRepository, name: str) -> ConfigError:
    return ConfigError(f"another command has just made snapshot {name} in {store.location}")


def _is_published(store: SnapshotRepository, name: str, attempt: str) -> bool:
    """Return whether snapshot `name` has a manifest that names the files of `attempt`."""
    return f'"{attempt}/'.encode() in (_read_manifest(store, name) or b"")


def _remove_other_attempts(store: SnapshotRepository, name: str, attempt: str) -> None:
    """Delete the files that killed attempts have left beside the snapshot that `attempt` has published."""
    keys = [key for key in keys_of(store, name) if _is_ours(key) and key.split("/")[1] != attempt]
    kept = {MANIFEST, *revoke_abandoned(store, keys)}
    if _is_published(store, name, attempt):  # or else the name may have been used again
        for key in keys:
            if key.split("/")[1] not in kept:
                store.delete(key)


@contextmanager
def claimed_attempt(store: SnapshotRepository, name: str, cluster_id: str) -> Iterator[str]:
    """Yield a new attempt to create snapshot `name`, which the block must `publish`, and hold its claim.

    Afterwards checks that the snapshot is in the store with all its files. If that or the block fails,
    deletes the attempt's files. Raises ConfigError if another command has revoked the claim or taken the
    name.
    """
    attempt = new_attempt()
    with holding_claim(store, claim_key(name, attempt), cluster_id):
        try:
            yield attempt
            with suppress(StoreError):  # the leftovers only take space
                _remove_other_attempts(store, name, attempt)
            if claim_key(name, attempt) not in keys_of(store, name) or not _is_published(
                store, name, attempt
            ):
                raise ConfigError(
                    f"snapshot {name} was cancelled by a deletion or a key rotation, because this command "
                    "seemed to have been killed: run it again"
                )
            check_present(store, load_set(store, name))
        except BaseException as error:
            with uninterrupted():
                if _is_published(store, name, attempt):
                    store.delete(f"{name}/{MANIFEST}")
                store.delete_prefix(f"{name}/{attempt}/")
            if isinstance(error, ObjectMissing) and _read_manifest(store, name) is not None:
                raise _overtaken(store, name) from None  # that command deleted this attempt's files
            raise


# -- data files --------------------------------------------------------------------------------------------


@contextmanager
def fetched(
    store: SnapshotRepository,
    name: str,
    piece: Piece,
    report: Report = no_report,
    keys: FileKeys | None = None,
) -> Iterator[DataFile]:
    """Yield one shard's data file of snapshot `name` as a local file, downloading it if necessary.

    `keys` are needed to read an encrypted snapshot; the local file stays encrypted. Raises SnapshotInvalid if
    the file is missing or has the wrong size or SHA-256.
    """
    key, snapshot = f"{name}/{piece.file}", piece.snapshot
    label, done = f"reading shard {snapshot.shard}", 0

    def on_bytes(count: int) -> None:
        nonlocal done
        done += count
        report(label, done, snapshot.size)

    missing = SnapshotInvalid(f"snapshot {name}: the data of shard {snapshot.shard} is missing")
    try:
        path = store.local(key)
    except ObjectMissing:
        raise missing from None
    if path is not None:
        yield check_file(name, snapshot, DataFile(path, keys), on_bytes)
        return
    with scratch_directory("snapshot") as directory:
        path = directory / f"{snapshot.shard}.rdb"
        try:
            store.get(key, path, on_bytes)
        except ObjectMissing:
            raise missing from None
        yield check_file(name, snapshot, DataFile(path, keys))


def check_file(
    name: str, snapshot: Snapshot, file: DataFile, on_bytes: Callable[[int], None] = lambda count: None
) -> DataFile:
    """Check a data file's size and SHA-256 against the manifest, and return the file. Raises SnapshotInvalid
    on a mismatch."""
    size = file.size()
    if size != snapshot.size:
        raise SnapshotInvalid(
            f"snapshot {name}: the data of shard {snapshot.shard} has {size} bytes instead of {snapshot.size}"
        )
    digest, altered = hashlib.sha256(), f"snapshot {name}: the data of shard {snapshot.shard} was altered"
    try:
        for chunk in file.pieces():
            digest.update(chunk)
            on_bytes(len(chunk))
    except OSError as error:
        if file.keys is None or error.errno != errno.EIO:
            raise
        raise SnapshotInvalid(f"{altered}: {error.strerror}") from None
    if digest.hexdigest() != snapshot.sha256:
        raise SnapshotInvalid(f"{altered}: its SHA-256 is not that of the manifest")
    return file


def check_digest(label: str, snapshot: Snapshot, digest: str) -> None:
    """Raise SnapshotInvalid if the DEBUG DIGEST of a loaded snapshot file differs from the digest in its
    manifest. Does nothing if the manifest has no digest."""
    if snapshot.has_digest and digest != snapshot.digest:
        raise SnapshotInvalid(
            f"{label} loads, but its digest is {digest[:12]}… and the manifest says {snapshot.digest[:12]}…"
        )


def check_present(store: SnapshotRepository, found: SnapshotSet) -> None:
    """Raise SnapshotInvalid unless every data file exists and has the right size. No data is read."""
    _check_sizes(found, {each.key: each.size for each in store.list(f"{found.name}/")})


def _check_sizes(found: SnapshotSet, sizes: dict[str, int]) -> None:
    for piece in found.pieces:
        size, shard = sizes.get(f"{found.name}/{piece.file}"), piece.snapshot.shard
        if size is None:
            raise SnapshotInvalid(f"snapshot {found.name}: the data of shard {shard} is missing")
        if size != (expected := stored_size(piece.snapshot.size, found.key)):
            raise SnapshotInvalid(
                f"snapshot {found.name}: the data of shard {shard} has {size} bytes instead of {expected}"
            )


def check_here(
    store: SnapshotRepository, found: SnapshotSet, report: Report, keys: FileKeys | None = None
) -> None:
    """Verify the checksums of those data files of a snapshot that need no download. Raises SnapshotInvalid on
    a mismatch."""
    for piece in found.pieces:
        if store.local(f"{found.name}/{piece.file}") is not None:
            with fetched(store, found.name, piece, report, keys):
                pass


def copy_set(
    source: SnapshotRepository,
    name: str,
    target: SnapshotRepository,
    new_name: str,
    report: Report,
    provider: str = "",
    encryption: str = "",
    *,
    is_export: bool = False,
) -> SnapshotSet:
    """Copy a snapshot to `new_name` in the same or another store, verifying all its data.

    `encryption` names a key provider with which to re-encrypt the copy. By default the copy keeps the
    original's key. With `is_export`, a copy that is not encrypted gets no password hashes.

    `provider` is the trusted key provider for decrypting the original. For security, no other key command is
    run.
    """
    check_name(new_name)
    found = load_set(source, name)
    keys = open_key(name, found.key, provider)
    check_present(source, found)
    check_free(target, new_name)
    with claimed_attempt(target, new_name, found.cluster_id) as attempt:
        new_keys, key = make_key(encryption) if encryption else (None, found.key)
        pieces = tuple(replace(it, file=f"{attempt}/{it.snapshot.shard}.rdb") for it in found.pieces)
        for old, new in zip(found.pieces, pieces, strict=True):
            with fetched(source, name, old, report, keys) as file, encrypted(file, new_keys) as path:
                put_piece(target, new_name, new, path, report)
        if key is not None and not encryption and (latest := load_set(source, name)).pieces == found.pieces:
            key = latest.key  # the master key may have been rotated meanwhile
        copied = replace(found, name=new_name, key=key, pieces=pieces)
        drops_passwords = is_export and key is None
        if (encryption or drops_passwords) and found.profile is not None:
            data = unseal(found.profile.text, keys)
            if drops_passwords:
                data = decode_profile(data, "").without_passwords().encode()
            copied = replace(copied, profile=replace(found.profile, text=seal(data, new_keys)))
        publish(target, copied)
    return copied


def put_piece(store: SnapshotRepository, name: str, piece: Piece, path: Path, report: Report) -> None:
    done = 0

    def on_bytes(count: int) -> None:
        nonlocal done
        done += count
        report(f"storing shard {piece.snapshot.shard}", min(done, piece.snapshot.size), piece.snapshot.size)

    store.put(f"{name}/{piece.file}", path, on_bytes)


def export_set(
    store: SnapshotRepository,
    name: str,
    directory: Path,
    report: Report,
    provider: str = "",
    finish: Callable[[Path], None] = lambda path: None,
) -> Sequence[Path]:
    """Export a snapshot as one unencrypted `NAME-SHARD.rdb` per shard in `directory`, and return the paths.

    The directory is created if necessary. Raises ConfigError if one of the files already exists.
    `finish(path)` is called to post-process each file.

    `provider` is the trusted key provider for decrypting the snapshot. For security, no other key command is
    run.
    """
    from azimuth.cluster.backups.commands.store import open_new, write_all

    found = load_set(store, name)
    keys = open_key(name, found.key, provider)
    check_present(store, found)
    paths = [directory / f"{name}-{piece.snapshot.shard}.rdb" for piece in found.pieces]
    for path in paths:
        if path.exists():
            raise ConfigError(f"{path} is there already")
    made_directory = not directory.exists()
    made: list[Path] = []
    try:
        directory.mkdir(mode=0o700, exist_ok=True)
        for piece, path in zip(found.pieces, paths, strict=True):
            with fetched(store, name, piece, report, keys) as source, open_new(path) as descriptor:
                source.copy_to(partial(write_all, descriptor))
                os.fsync(descriptor)
                made.append(path)
            finish(path)
        sync_directory(directory)
    except BaseException as error:
        for path in made:
            path.unlink(missing_ok=True)
        if made_directory and directory.is_dir():
            directory.rmdir()
        if isinstance(error, OSError):
            raise ConfigError(f"--to {directory}: {(error.strerror or str(error)).lower()}") from None
        raise
    return paths
