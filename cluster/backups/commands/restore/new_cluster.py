"""Builds one data file per shard from source files with any distribution of slots.

A new cluster starts from these files (`seed`): all members of a shard get the same snapshot at index 1, so it
is committed by construction, and they load it as after any restart. A running cluster receives them through
its log (bulk_load.py).

1. A source file that has exactly the slots of a new shard is used as it is. So is the only file of an import
   into one shard, if it has the engine's format. It is loaded, but has no digest to compare.
2. Any other file is split into records (rdb_records.py), which are assembled into one file per shard. If the
   parser cannot do that, an engine dumps every key instead: a DUMP payload is a record without its key and
   expiry.
3. An engine loads each shard's file, and its digest must equal the source's. For assembled files, the
   combined digest of all files must equal that of all their sources. The digests of several sources cannot
   be combined if they have databases other than 0, so checksums and key counts are compared then.
4. Computing a digest takes longer than everything else. It is skipped if the same engine version already
   verified these records when the snapshot was taken (file_digest.py). Checksums then prove
   that the records are unchanged, and the engines must find as many keys as the sources declare.
5. Expired keys are included, because the digests would differ otherwise. The primaries delete them.
6. The shards of a backup were saved one after another, so their function libraries may differ. All shards get
   those of the first file, and a file with other libraries is assembled anew.
7. Files of another engine version get the form of listpacks that this engine reads (rdb/file_conversion.py).

`azimuth snapshot verify` runs the same code as a rehearsal (verify.py).
"""

import hashlib
import os
import struct
import threading
import time
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import FIRST_EXCEPTION, CancelledError, ThreadPoolExecutor, wait
from contextlib import AbstractContextManager, ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple

import google_crc32c

from azimuth.cluster.access.acl import Access
from azimuth.cluster.backups.commands.catalog import Report, check_digest
from azimuth.cluster.backups.commands.data_files import PIECE_BYTES, DataFile, writer
from azimuth.cluster.backups.commands.rdb_records import Reader, RecordPart, Records, Unknown
from azimuth.cluster.backups.commands.restore.disk_space import DiskSpace
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded
from azimuth.cluster.backups.commands.store import open_new
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.modules import configured_modules, files_of
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.migration.completeness import restored_record
from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.file_conversion import FileConverter
from azimuth.cluster.rdb.module_data import read_module_data
from azimuth.cluster.rdb.packed import ListpackForm
from azimuth.cluster.runtime.process_setup import leave_no_core
from azimuth.cluster.runtime.valkey.rdb_transfer import RDB_END
from azimuth.cluster.runtime.valkey.rdb_version import CHECKSUM_BYTES, COMMON_HEAD, NEW_HEADS
from azimuth.cluster.shard.routing.shard_map import ShardMap
from azimuth.cluster.shard.routing.slots import check_coverage, key_slots, parse_slot_range
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST, Snapshot
from azimuth.cluster.shard.snapshot.store import TEMPORARY_SUFFIX, publish, temporary_name
from azimuth.cluster.system.directory import RealDirectory, make_directories
from azimuth.cluster.system.security.node_keys import open_keys
from azimuth.cluster.system.valkey.binary import check_engine, find_engine
from azimuth.cluster.system.valkey.modules import InstalledModule, versions_of
from azimuth.cluster.system.valkey.trial import probe_format
from azimuth.cluster.types import NodeId, ShardId
from azimuth.cluster.wal.encrypted_files import EncryptedDirectory

# These can show expired keys, and runtime/valkey/rdb_version.py knows their format
ENGINES: Final = "Valkey 9."
AT_ONCE: Final = 8  # parallel engines; together they hold no more data than the new cluster will
REPORT_S: Final = 0.1
DUMP_TRAILER_BYTES: Final = 10  # version and checksum
RESTORE_ID: Final = "restore"  # in place of a migration's id, in the mark of incomplete data
_RESTORED: Final = "they were restored from a backup in which "
# RDB opcodes. The byte 0x80 introduces a 32-bit length.
_SELECT: Final = partial(struct.Struct(">BBI").pack, 0xFE, 0x80)
_FUNCTION: Final = partial(struct.Struct(">BBI").pack, 0xF5, 0x80)
_END: Final = RDB_END + bytes(CHECKSUM_BYTES)  # no RDB checksum, because the manifest has two
_RESIZE: Final = struct.Struct(">BBIB").pack
_EXPIRES: Final = partial(struct.Struct("<Bq").pack, 0xFC)
_TYPE_AND_LENGTH: Final = struct.Struct(">BBI").pack
# The part of an engine's digest that comes from the number of database 0. Each key is added to it with XOR.
_DATABASE_0: Final = int(hashlib.sha1(hashlib.sha1(bytes(4)).digest()).hexdigest(), 16)


class Source(NamedTuple):
    """A data file to restore from."""

    label: str  # its name in messages
    size: int
    open: Callable[[Report], AbstractContextManager[DataFile]]
    manifest: Snapshot | None = None
    incomplete: str = ""  # why the backup's data are incomplete
    supplies_functions: bool = True
    has_own_format: bool = False  # a file without a manifest that a node can use unchanged


def backup_sources(label: str, sources: Sequence[Source]) -> list[Source]:
    """Return the files of the backup `label`, of which only the first supplies function libraries. Raises
    SnapshotInvalid unless their manifests cover every slot exactly once."""
    try:
        check_coverage(
            [parse_slot_range(text) for it in sources if it.manifest for text in it.manifest.slots]
        )
    except ConfigError as error:
        raise SnapshotInvalid(f"{label}: {error}") from None
    return [source._replace(supplies_functions=not number) for number, source in enumerate(sources)]


def mark_of(sources: Sequence[Source]) -> str:
    """Return why a cluster that is restored from `sources` has incomplete data, or ""."""
    reason = next((source.incomplete for source in sources if source.incomplete), "")
    return reason and _RESTORED + reason.removeprefix(_RESTORED)


class ShardFile(NamedTuple):
    """A shard's data file that an engine has loaded and verified."""

    label: str
    file: DataFile
    manifest: Snapshot
    counts: dict[int, tuple[int, int]]  # see `Scratch.key_counts`
    expired: int
    memory: int  # bytes that the engine used


class _Share(NamedTuple):
    """The number of keys and the checksum of one shard's part of a source file, after a restore has split
    that file by slot."""

    keys: int = 0  # in database 0
    crc: int = 0


# A callback that checks a loaded file, given with its label, and adds the file's libraries to the dict.
Inspect = Callable[[Scratch, str, dict[str, bytes]], None]


def can_seed(launcher: Launcher) -> bool:
    config = launcher.config
    return config.durability != "async" and check_engine(find_engine(config.engine_path)).startswith(ENGINES)


class Destination(NamedTuple):
    """The cluster for which data files are built."""

    binary: Path
    modules: Sequence[InstalledModule]
    slots: Mapping[ShardId, tuple[str, ...]]
    directory: Path
    cluster_id: str = ""
    disk_space: DiskSpace | None = None  # of its local nodes
    # A rehearsal loads one file at a time, copies no file that it can use directly, and trusts no digest.
    is_rehearsal: bool = False

    def check_space(self, size: int) -> None:
        """Raise ConfigError if `size` more bytes would not fit on the disk of the local nodes."""
        if self.disk_space is not None:
            self.disk_space.check(size)


def destination_of(launcher: Launcher, owners: ShardMap) -> Destination:
    """Describe the launcher's cluster, whose slots have `owners`."""
    return Destination(
        find_engine(launcher.config.engine_path),
        configured_modules(launcher),
        {shard.id: tuple(map(str, owners.slots_of(shard.id))) for shard in launcher.topology.shards},
        launcher.directory,
        launcher.topology.cluster_id,
        DiskSpace(launcher),
    )


class Seeding:
    """A builder that converts the source files of a restore into one RDB file per shard. It cannot be reused
    after an error."""

    def __init__(
        self,
        destination: Destination,
        places: Mapping[ShardId, Sequence[DataFile]],
        inspect: Inspect,
    ) -> None:
        """Prepare to build one RDB file per shard for a restore.

        `places` maps each shard to the files that receive identical copies of its data.

        `inspect(engine, label, functions)` is called for each file that is loaded into a temporary engine.
        The callback must validate the data, and add the file's function libraries to `functions`.
        """
        self.functions: dict[str, bytes] = {}
        self._destination = destination
        self._inspect = inspect
        self._engine_version = check_engine(destination.binary)
        self._modules = destination.modules
        self._loaded = partial(loaded, destination.binary, modules=files_of(self._modules))
        self._slots = destination.slots
        self._shard_of = {
            slot: shard
            for shard, texts in self._slots.items()
            for first, last in map(parse_slot_range, texts)
            for slot in range(first, last + 1)
        }
        self._places = places
        self._stopped = threading.Event()
        self._lock = threading.Lock()  # guards all state that the threads change
        self._made: dict[ShardId, ShardFile] = {}
        self._functions_of: dict[ShardId, dict[str, bytes]] = {}  # the libraries in each of those files
        self._shares: dict[ShardId, dict[int, _Share]] = {shard: {} for shard in places}  # by source number
        self._head = COMMON_HEAD
        self._form = ListpackForm.ANY  # to which the files are converted
        self._following = ""  # the mark of incomplete data, as in a manifest
        self._module_data: list[bytes] | None = None  # the first source's records, such as index definitions
        self._source_keys: Counter[int] = Counter()  # by database, of the sources that an engine has loaded
        # The split sources minus the assembled files, which must come out as zero:
        self._difference = 0  # XOR of their digests
        self._counts: Counter[int] | None = Counter()  # or keys per database, if digests are skipped

    def run(self, sources: Sequence[Source], report: Report, mark: str) -> dict[ShardId, ShardFile]:
        """Build and verify the files, and return them by shard. `mark` is the encoded mark of incomplete data
        for their manifests, or "". Raises AzimuthError on failure."""
        self._following = mark
        if any(it.manifest and it.manifest.engine_version != self._engine_version for it in sources):
            self._form = probe_format(self._destination.binary).form
        try:
            self._make(sources, report)
        except OSError as error:
            raise RestoreFailed(
                f"{error.filename or self._destination.directory}: {error.strerror}"
            ) from None
        return dict(sorted(self._made.items()))

    def _make(self, sources: Sequence[Source], report: Report) -> None:
        self._destination.check_space(sum(source.size for source in sources))
        left, taken = list(self._places), dict[ShardId, int]()
        jobs: list[Callable[[Report], None]] = []
        for number, source in enumerate(sources):
            slots = source.manifest.slots if source.manifest else None
            if same := next((shard for shard in left if self._slots[shard] == slots), None):
                jobs.append(partial(self._take, source, same))
                left.remove(same)
                taken[same] = number
            elif source.has_own_format and len(sources) == len(left) == 1:
                jobs.append(partial(self._take_import, source, left.pop()))
            else:
                jobs.append(partial(self._split, source, number))
        self._run_parallel("reading the data", jobs, report)
        differing = [shard for shard in taken if self._functions_of[shard] != self.functions]
        for file in (file for shard in differing for file in self._places[shard]):
            file.path.unlink(missing_ok=True)
        jobs = [partial(self._split, sources[taken[shard]], taken[shard]) for shard in differing]
        self._run_parallel("replacing function libraries", jobs, report)
        left += differing
        if left and self._modules and self._module_data is None:
            with sources[0].open(report) as file:
                self._keep_module_data(sources[0], file)
        self._run_parallel("verifying", [partial(self._join, shard) for shard in left], report)
        made = [self._made[shard].counts for shard in left]
        if len(sources) > 1 and any(counts.keys() - {0} for counts in made):
            self._counts = self._source_keys.copy()
            for counts in made:
                self._counts.subtract({database: keys for database, (keys, _) in counts.items()})
        if self._counts is not None and any(self._counts.values()):
            raise RestoreFailed("the files for the shards have another number of keys than their source")
        if self._counts is None and self._difference:
            for source in sources:  # only now is it worth finding out which source is wrong
                if source.manifest is not None:
                    with source.open(report) as file, self._loaded(file, source.label) as scratch:
                        check_digest(source.label, source.manifest, scratch.digest())
            raise RestoreFailed("the files for the shards have another digest than their source")

    def _run_parallel(self, what: str, jobs: Sequence[Callable[[Report], None]], report: Report) -> None:
        """Run `jobs` in parallel and report their combined progress. After an error or Ctrl-C, each job stops
        at its next progress report."""
        percent = [0] * len(jobs)

        def note(number: int, _: str, done: int, total: int) -> None:
            if self._stopped.is_set():
                raise CancelledError
            percent[number] = max(percent[number], 100 * done // (total or 1))

        threads = ThreadPoolExecutor(1 if self._destination.is_rehearsal else AT_ONCE)
        try:
            running = {threads.submit(job, partial(note, number)) for number, job in enumerate(jobs)}
            while running:
                report(what, sum(percent), 100 * len(jobs))
                ended, running = wait(running, REPORT_S, FIRST_EXCEPTION)
                for job in ended:
                    job.result()
        except BaseException:
            self._stopped.set()
            raise
        finally:
            threads.shutdown(cancel_futures=True)

    def _take(self, source: Source, shard: ShardId, report: Report) -> None:
        """Copy a restore's source file unchanged to become the data file of `shard`, and verify the copy. The
        caller must ensure that the source covers exactly the shard's slots."""
        manifest = source.manifest
        assert manifest is not None
        known, sha256 = manifest.digest if self._trusts_digest(source) else "", hashlib.sha256()

        def pieces(file: DataFile) -> Iterator[bytes]:
            for piece in file.pieces():
                sha256.update(piece)
                yield piece

        with source.open(_part(report, 0, 10)) as file:
            original = file if self._destination.is_rehearsal else None
            made = self._seed(shard, pieces(file), source.label, report, known, original).manifest
        if source.supplies_functions:
            with self._lock:
                self.functions |= self._functions_of[shard]
        if sha256.hexdigest() != manifest.sha256:
            raise RestoreFailed(f"{source.label}: it changed while it was read")
        check_digest(source.label, manifest, made.digest)

    def _take_import(self, source: Source, shard: ShardId, report: Report) -> None:
        """Copy the only file of an import unchanged to become the data file of the only `shard`."""
        with source.open(_part(report, 0, 10)) as file:
            made = self._seed(shard, file.pieces(), source.label, report, NO_DIGEST)
            deque(checked_pieces(made.file, made.manifest.crc32c), maxlen=0)
        if made.manifest.size != source.size:
            raise RestoreFailed(f"{source.label}: it changed while it was read")
        self.functions |= self._functions_of[shard]

    def _trusts_digest(self, source: Source) -> bool:
        manifest = source.manifest
        if manifest is None or self._destination.is_rehearsal:
            return False
        return manifest.has_digest and manifest.engine_version == self._engine_version

    def _split(self, source: Source, number: int, report: Report) -> None:
        """Split a source file by slot into one temporary file per shard. The RDB parser is used if possible;
        otherwise an engine loads the file and dumps its keys."""
        with source.open(_part(report, 0, 5)) as file:
            digest = _known_digest(source)
            counts = self._cut(source, file, number, report if digest else _part(report, 0, 30))
            if counts is None:
                digest = self._dump(source, file, number, report)
            elif not digest:
                with self._loaded(file, source.label, _part(report, 30, 70)) as scratch:
                    digest = scratch.digest()
                    self._inspect_source(scratch, source)
            if self._modules and number == 0:
                self._keep_module_data(source, file)
        with self._lock:
            self._difference ^= _of_keys(digest)
            if self._counts is not None and counts is not None and self._trusts_digest(source):
                self._counts += counts
            else:
                self._counts = None

    def _inspect_source(self, scratch: Scratch, source: Source) -> None:
        """Validate a source file that `scratch` has loaded, and record its libraries and key counts."""
        with self._lock:
            self._inspect(scratch, source.label, self.functions if source.supplies_functions else {})
            self._source_keys.update(scratch.keys_of_databases())

    def _keep_module_data(self, source: Source, file: DataFile) -> None:
        """Read the first source's records that belong to no key, which every assembled file gets."""
        try:
            self._module_data = [found.record for found in read_module_data(file.pieces())]
        except RdbError as error:
            raise RestoreFailed(f"{source.label}: {error}") from None

    def _cut(self, source: Source, file: DataFile, number: int, report: Report) -> Counter[int] | None:
        """Split a source file into one temporary file per shard with the RDB parser, and return its key count
        per database. Returns None if the parser does not support the file."""

        def pieces() -> Iterator[bytes]:
            for count, piece in enumerate(file.pieces()):
                _part(report, 5, 100)("", count * PIECE_BYTES, max(source.size, count * PIECE_BYTES))
                yield piece

        reader = Reader()
        try:
            self._distribute(reader.read_in_parts(pieces()), number)
        except Unknown:
            return None
        if reader.head != COMMON_HEAD:
            self._head = reader.head
        if reader.functions and source.supplies_functions:
            libraries = self._temporary_file(next(iter(self._places)), f"functions-{number}")
            _write([reader.head, *reader.functions, _END], [libraries], self._destination.check_space)
            with self._loaded(libraries, source.label) as scratch, self._lock:
                self._inspect(scratch, source.label, self.functions)
            libraries.path.unlink()
        return reader.counts

    def _dump(self, source: Source, file: DataFile, number: int, report: Report) -> str:
        """Split a source file into one temporary file per shard by loading it into an engine and dumping
        every key. Return the digest that these files must have together."""

        def dumped(scratch: Scratch) -> Iterator[Records]:
            done, total = 0, sum(scratch.keys_of_databases().values())
            for database, keys, expiries, dumps in scratch.everything():
                yield Records(database, keys, list(map(_record, keys, expiries, dumps, strict=False)))
                done += len(keys)
                _part(report, 30, 100)("", done, total)

        with self._loaded(file, source.label, _part(report, 5, 30)) as scratch:
            digest = _known_digest(source) or scratch.digest()
            digest = scratch.digest_of_dumps(digest)
            self._inspect_source(scratch, source)
            if scratch.has_expiring_fields():
                self._head = NEW_HEADS[-1]
            self._distribute(dumped(scratch), number)
        return digest

    def _distribute(self, batches: Iterable[Records | RecordPart], number: int) -> None:
        """Split the RDB records of a restore's source file into one temporary file per shard. `number` is the
        index of the source file. Existing temporary files for that source are overwritten."""
        shard_of = self._shard_of
        writers, shares = dict[ShardId, Callable[[bytes], None]](), defaultdict[ShardId, _Share](_Share)
        for shard in self._places:
            self._temporary_file(shard, number).path.unlink(missing_ok=True)
        with ExitStack() as files:
            for batch in batches:
                database, is_continued = batch.database, isinstance(batch, RecordPart) and not batch.is_first
                keys, records = ([batch.key], [batch.data]) if isinstance(batch, RecordPart) else batch[1:]
                by_shard: defaultdict[ShardId, list[bytes]] = defaultdict(list)
                for slot, record in zip(key_slots(keys), records, strict=True):
                    by_shard[shard_of[slot]].append(record)
                self._destination.check_space(0)
                for shard, some in by_shard.items():
                    if shard not in writers:
                        file = self._temporary_file(shard, number)
                        writers[shard] = writer(files.enter_context(open_new(file.path)), file.keys)
                    data = b"".join(some if is_continued else [_SELECT(database), *some])
                    count, crc = shares[shard]
                    writers[shard](data)
                    count += 0 if database or is_continued else len(some)
                    shares[shard] = _Share(count, google_crc32c.extend(crc, data))
        for shard, share in shares.items():
            self._shares[shard][number] = share

    def _temporary_file(self, shard: ShardId, name: object) -> DataFile:
        """Return a temporary file next to the shard's data file."""
        place = self._places[shard][0]
        return DataFile(place.path.with_suffix(f".{name}{TEMPORARY_SUFFIX}"), place.keys)

    def _join(self, shard: ShardId, report: Report) -> None:
        def pieces() -> Iterator[bytes]:
            yield self._head
            yield from self._module_data or ()
            yield from (_FUNCTION(len(code)) + code for code in self.functions.values())
            yield _SELECT(0) + _RESIZE(0xFB, 0x80, sum(one.keys for one in self._shares[shard].values()), 0)
            for number, share in sorted(self._shares[shard].items()):
                records = self._temporary_file(shard, number)
                yield from checked_pieces(records, share.crc)
                records.path.unlink()
            yield _END

        known = "" if self._counts is None else NO_DIGEST
        made = self._seed(shard, pieces(), f"the data for shard {shard}", report, known)
        with self._lock:
            self._difference ^= _of_keys(made.manifest.digest)
            if self._counts is not None:
                self._counts.subtract({database: keys for database, (keys, _) in made.counts.items()})

    def _seed(
        self,
        shard: ShardId,
        pieces: Iterable[bytes],
        label: str,
        report: Report,
        digest: str,
        original: DataFile | None = None,
    ) -> ShardFile:
        """Write a shard's data file from the byte chunks `pieces`, and verify that an engine can load it.

        Returns the file with a new manifest. Pass the data's DEBUG DIGEST as `digest` if it is known, or ""
        to have it computed. If `original` is given, that file has the same bytes and is not copied.
        """
        copies, file = (self._places[shard], self._places[shard][0]) if original is None else ((), original)
        if self._form is not ListpackForm.ANY:
            pieces = FileConverter(self._form).convert(pieces)
        try:
            size, sha256, crc = _write(pieces, copies, self._destination.check_space)
        except RdbError as error:
            raise SnapshotInvalid(f"{label}: {error}") from None
        with self._loaded(file, label, _part(report, 10, 50), converts=original is not None) as scratch:
            counts, expired, memory = scratch.key_counts(), scratch.expired_count(), scratch.memory_bytes()
            self._functions_of[shard] = {}
            self._inspect(scratch, label, self._functions_of[shard])
            digest = digest or scratch.digest()
        # The manifest treats the file as the beginning of the shard's effect stream.
        manifest = Snapshot(
            cluster_id=self._destination.cluster_id, shard=shard, slots=self._slots[shard],
            index=1, term=1, offset=size, stream_crc32c=crc, digest=digest,
            engine_version=self._engine_version, size=size, sha256=sha256, crc32c=crc,
            created_ms=int(time.time() * 1000), modules=tuple(sorted(versions_of(self._modules).items())),
            following=self._following,
        )  # fmt: skip
        self._made[shard] = ShardFile(label, file, manifest, counts, expired, memory)
        report(label, 1, 1)
        return self._made[shard]


def _known_digest(source: Source) -> str:
    """Return the digest in the source's manifest, or "" if there is none."""
    return source.manifest.digest if source.manifest is not None and source.manifest.has_digest else ""


def seed(
    launcher: Launcher, sources: Sequence[Source], inspect: Inspect, report: Report, access: Access
) -> tuple[dict[ShardId, ShardFile], dict[str, bytes]]:
    """Write initial snapshots for all nodes of a configured cluster that has never run. The nodes start with
    the users `access`.

    Returns the shards' files and the function libraries. Raises AzimuthError or OSError on failure.
    """
    topology = launcher.topology
    places = {shard.id: [_place_of(launcher, node.id) for node in shard.nodes] for shard in topology.shards}
    seeding = Seeding(destination_of(launcher, ShardMap(topology)), places, inspect)
    reason = mark_of(sources)
    made = seeding.run(sources, report, reason and restored_record(RESTORE_ID, reason).encode().hex())
    users = replace(access, version=1).encode().hex() if access.users else ""
    for shard, files in places.items():
        for file in files:
            with closing(RealDirectory(file.path.parent)) as plain:
                directory = EncryptedDirectory(plain, file.keys) if file.keys else plain
                publish(directory, file.path.name, replace(made[shard].manifest, access=users))
    return made, seeding.functions


def _place_of(launcher: Launcher, node: NodeId) -> DataFile:
    data = launcher.node_directory(node)
    make_directories(data / SNAPSHOTS_NAME)
    keys = open_keys(data, launcher.config.encryption, needed=False)
    if keys is not None:
        leave_no_core()
    return DataFile(data / SNAPSHOTS_NAME / temporary_name(1), None if keys is None else keys.files)


def _write(
    pieces: Iterable[bytes], files: Sequence[DataFile], check_space: Callable[[int], None]
) -> tuple[int, str, int]:
    """Write `pieces` to every file and sync it. Return the size, SHA-256 and CRC-32C of the data."""
    size, sha256, crc = 0, hashlib.sha256(), 0
    with ExitStack() as opened:
        descriptors = {opened.enter_context(open_new(file.path)): file.keys for file in files}
        writers = [writer(descriptor, keys) for descriptor, keys in descriptors.items()]
        for piece in pieces:
            check_space(len(piece))
            size, crc = size + len(piece), google_crc32c.extend(crc, piece)
            sha256.update(piece)
            for write in writers:
                write(piece)
        for descriptor in descriptors:
            os.fsync(descriptor)
    return size, sha256.hexdigest(), crc


def checked_pieces(file: DataFile, crc: int) -> Iterator[bytes]:
    """Yield the contents of `file` in pieces. Raises RestoreFailed after the last piece if the CRC-32C is not
    `crc`."""
    found = 0
    for piece in file.pieces():
        found = google_crc32c.extend(found, piece)
        yield piece
    if found != crc:
        raise RestoreFailed(f"{file.path}: does not hold what was written to it; the disk may be faulty")


def _record(key: bytes, expire_ms: int, dump: bytes) -> bytes:
    record = _TYPE_AND_LENGTH(dump[0], 0x80, len(key)) + key + dump[1:-DUMP_TRAILER_BYTES]
    return record if expire_ms < 0 else _EXPIRES(expire_ms) + record


def _of_keys(digest: str) -> int:
    """Convert a DEBUG DIGEST to a number that depends only on the keys and values.

    DEBUG DIGEST also hashes the database number, which is removed here so that the digests of several shards
    can be combined with XOR. The data must be in database 0.
    """
    number = int(digest, 16)
    return number ^ _DATABASE_0 if number else 0


def _part(report: Report, first: int, last: int) -> Report:
    """Return a progress callback for one step of a job. The callback scales the step's progress to the range
    from `first` to `last` percent and passes it to `report`."""
    return lambda what, done, total: report(what, first + (last - first) * done // (total or 1), 100)
