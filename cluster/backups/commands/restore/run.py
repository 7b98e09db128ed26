"""Restores data files into a cluster: writes every key to the owner of its slot and reads it back.

Where possible, shards get whole files instead: see new_cluster.py for a new cluster and bulk_load.py for a
running one.

Each file is loaded into a short-lived engine, several in parallel if memory allows. Its keys go to their
slots' primaries in large batches of ordinary writes (batches.py), so the number of shards may differ from the
source. Values too large for one command are written in parts (large_values.py). Function libraries and
index definitions (indexes.py) go to every shard.

1. Before any key of a file is written, the file must have its manifest's SHA-256 and digest, and the cluster
   must be empty.
2. Every key is read back and compared after it commits. At the end the keys of every shard are counted.
3. Only keys that expire during the restore may be missing.
4. After a failure, a cluster that was created for the restore is stopped and deleted. From any other cluster
   the restored keys are removed. Neither happens where a client has written (undo.py).
5. While a cluster serves with only part of the keys, its data are marked as incomplete (mark.py).
6. No data are served with less protection than the backup's cluster had (protection.py).
"""

import time
from collections.abc import Callable, Collection, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Final

import redis

from azimuth.cluster.access.acl import Access
from azimuth.cluster.access.operations import read_access
from azimuth.cluster.backups.commands.catalog import (
    Report,
    check_complete,
    check_digest,
    check_here,
    check_present,
    fetched,
    load_set,
)
from azimuth.cluster.backups.commands.data_files import DataFile, open_key
from azimuth.cluster.backups.commands.needed_modules import check_planned_has, check_target_has, needed_by
from azimuth.cluster.backups.commands.restore import protection
from azimuth.cluster.backups.commands.restore.batches import Reading, in_turn
from azimuth.cluster.backups.commands.restore.bulk_load import Loading, plan
from azimuth.cluster.backups.commands.restore.disk_space import memory_bytes
from azimuth.cluster.backups.commands.restore.indexes import IndexRestore, read_indexes
from azimuth.cluster.backups.commands.restore.key_writer import (
    STATUS_TIMEOUT_S,
    RestoreFailed,
    Target,
    printable,
)
from azimuth.cluster.backups.commands.restore.mark import RestoreMark, as_only_restore
from azimuth.cluster.backups.commands.restore.new_cluster import (
    AT_ONCE,
    ShardFile,
    Source,
    backup_sources,
    can_seed,
    mark_of,
    seed,
)
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded
from azimuth.cluster.backups.commands.snapshot_profile import open_profile
from azimuth.cluster.backups.commands.store import SnapshotRepository
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.control.local.cluster_directory import RESTORING_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.new_cluster import freeze_and_find_writes, removed_on_error
from azimuth.cluster.control.local.processes import uninterrupted
from azimuth.cluster.control.local.up import Seed, UpOptions, up
from azimuth.cluster.engine.protocol import DATABASES
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.operations.admin import Unreachable
from azimuth.cluster.operations.node_status import ACTIVE
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import FileKeys

MEMORY_FACTOR: Final = 32  # an engine may need ten times its file's size, and local nodes need memory too
_INDEXES_INCOMPLETE: Final = (
    "All keys are restored and stay, but search definitions may be missing. Create them yourself. To start "
    "over, run FLUSHALL on each primary; that also deletes the clients' keys and indexes."
)


@dataclass(slots=True)
class Restored:
    """The statistics of a restore."""

    keys: int = 0
    bytes: int = 0  # total size of keys and payloads
    expired: int = 0  # keys that expired before they were written
    functions: int = 0  # number of libraries
    copy_s: float = 0.0
    verify_s: float = 0.0
    seconds: float = 0.0
    endpoints: list[str] = field(default_factory=list)


# -- data files --------------------------------------------------------------------------------------------


def copy_files(
    sources: Sequence[Source], target: Target, functions: dict[str, bytes], done: Restored, report: Report
) -> None:
    """Load each source file into its own temporary engine, and write its keys to the target cluster. The
    files' function libraries are added to `functions`, and the statistics to `done`."""
    binary = find_engine(target.config.engine_path)
    label = sources[0].label + (f" and {len(sources) - 1} more" if sources[1:] else "")
    read = partial(
        Reading, shard_of=target.shard_of, command_bytes_max=target.config.limits.command_bytes_max
    )
    # The engines stop first, which unblocks the threads.
    with ThreadPoolExecutor(len(sources)) as threads, ExitStack() as engines:
        scratches, digests, readings = list[Scratch](), dict[Scratch, Future[str]](), list[Reading]()
        for source in sources:
            file = engines.enter_context(source.open(report))
            engine = loaded(binary, file, source.label, report, modules=target.module_files)
            scratches.append(engines.enter_context(engine))
            if source.manifest is not None and source.manifest.has_digest:
                digests[scratches[-1]] = threads.submit(scratches[-1].digest)
        for source, scratch in zip(sources, scratches, strict=True):
            report(f"checking {label}", len(readings), len(sources))
            if source.manifest is not None and scratch in digests:
                check_digest(source.label, source.manifest, digests[scratch].result())
            supplied = functions if source.supplies_functions else {}
            inspect_file(scratch, source.label, supplied, plain=target.config.plain)
            readings.append(read(scratch))
        target.check_libraries(functions)
        target.scratch = scratches[0]
        target.select(0)
        copy_data(readings, target, label, done, report)
        for scratch in scratches:
            for database in scratch.other_databases():
                target.select(database)
                scratch.select(database)
                copy_data([read(scratch)], target, f"{label}, database {database}", done, report)
        target.scratch = None


def side_by_side(sources: Sequence[Source], free_bytes: int) -> Iterator[list[Source]]:
    """Split `sources` into groups of files that are small enough to load concurrently. `free_bytes` is the
    available memory. Each group has at least one file."""
    some: list[Source] = []
    for source in sources:
        size = source.size + sum(other.size for other in some)
        if some and (len(some) == AT_ONCE or size * MEMORY_FACTOR > free_bytes):
            yield some
            some = []
        some.append(source)
    if some:
        yield some


def copy_data(
    readings: Sequence[Reading], target: Target, label: str, done: Restored, report: Report
) -> None:
    """Restore all keys of one database to the target cluster, and read them back to verify them. Raises
    RestoreFailed or ShardSilent on failure."""
    begin = time.monotonic()
    total, before = sum(reading.total for reading in readings), done.keys
    for batch in in_turn([reading.batches for reading in readings]):
        target.write(batch)
        done.bytes += batch.size
        done.keys += len(batch.keys)
        report(f"writing {label}", done.keys - before, total)
    target.wait()
    for reading in readings:
        done.expired += reading.expired
        for key, large in sorted(reading.large.items()):
            done.bytes += target.write_large(reading.scratch.client, key, large.expire_ms)
            target.given.add(target.owner(key), 1, large.may_expire)
            done.keys += 1
            report(f"writing {label}", done.keys - before, total)
    copied = time.monotonic()
    done.copy_s += copied - begin
    for reading in readings:
        verify_large(reading, target, label, report)
    done.verify_s += time.monotonic() - copied


def check_databases(scratch: Scratch, label: str, *, plain: bool) -> None:
    """Raise ConfigError if the file has keys in a database that the cluster does not have."""
    others = scratch.other_databases()
    if others and not plain:
        named = ", ".join(f"db{database}" for database in others)
        raise ConfigError(
            f"{label}: has keys in {named}; a cluster has database 0 only, unless it is a plain one (--plain)"
        )
    if others and others[-1] >= DATABASES:
        raise ConfigError(f"{label}: has keys in db{others[-1]}; a plain cluster has {DATABASES} databases")


def verify_large(reading: Reading, target: Target, label: str, report: Report) -> None:
    """Verify the large values that a restore had to write in several commands. Raises RestoreFailed if a
    value differs from the original, unless its key has expired."""
    for count, (key, (expire_ms, _)) in enumerate(sorted(reading.large.items()), start=1):
        if not target.holds_large(reading.scratch.client, key) and not 0 < expire_ms <= time.time() * 1000:
            raise RestoreFailed(f"after the restore key {printable(key)} has another value")
        report(f"verifying {label}", count, len(reading.large))


# -- commands ----------------------------------------------------------------------------------------------


def check_vacant(launcher: Launcher) -> None:
    """Raise ConfigError unless a new cluster can be created in the launcher's directory."""
    launcher.check_usable()
    if launcher.exists():
        raise ConfigError(f"--dir {launcher.directory}: holds a cluster already; choose another directory")


def check_up(launcher: Launcher) -> None:
    """Check that a running cluster can be restored into. Raises Unreachable if no node of a shard answers,
    and ConfigError if a live migration makes the cluster refuse writes."""
    with launcher.admin() as admin:
        answers = admin.statuses(launcher.node_ids(), STATUS_TIMEOUT_S)
    for shard in launcher.topology.shards:
        if not any(node.id in answers for node in shard.nodes):
            raise Unreachable(f"no node of shard {shard.id} answers: run `azimuth up` first")
    if any(status.confirmed and status.replication.state in ACTIVE for status in answers.values()):
        raise ConfigError(
            "the cluster follows another server and refuses writes: run `azimuth replication cancel` first"
        )


@contextmanager
def new_cluster(
    launcher: Launcher,
    options: UpOptions,
    report: Report,
    begin: Seed = lambda: None,
    has_writes: Callable[[], bool] | None = None,
) -> Iterator[None]:
    """Start a new cluster for a restore, and delete it again if the `with` block fails.

    `begin` is called to write the nodes' initial data before they start. `has_writes()` returns whether a
    client has written to the cluster; such a cluster is never deleted.

    A marker file flags the restore as incomplete until the block succeeds, so that a killed restore can be
    detected.
    """
    check_vacant(launcher)
    made_directory = not launcher.directory.exists()
    up(launcher, options, lambda text: report(f"starting: {text}", 0, 0), seed=begin)
    with removed_on_error(launcher, made_directory=made_directory, has_writes=has_writes):
        yield
        (launcher.directory / RESTORING_NAME).unlink()


def restore_set(
    store: SnapshotRepository,
    name: str,
    launcher: Launcher,
    options: UpOptions | None,
    report: Report,
    login: Login | None = None,
    *,
    may_pause: bool = True,
    allow_incomplete: bool = False,
    key_providers: Sequence[str] = (),
    profile: ClusterProfile | None = None,
) -> Restored:
    """Restore snapshot `name` into a new or an existing cluster.

    With `options`, a new cluster is created. Without, the launcher's running cluster is used and must be
    empty. `may_pause` allows a bulk load of whole files, which is faster but makes clients wait. A
    snapshot whose data are marked as incomplete needs `allow_incomplete`. `key_providers` are tried for the
    key of an encrypted snapshot, besides that of the target. `profile` replaces the snapshot's own.

    Raises AzimuthError on failure. The restore is then rolled back, unless a client has already written to
    the cluster.
    """
    begin = time.monotonic()
    if options is None:
        check_up(launcher)
    else:
        check_vacant(launcher)
    found = load_set(store, name)
    if not allow_incomplete:
        check_complete(found)
    own = launcher.config.encryption if options is None else options.encrypt
    sources = snapshot_sources(store, name, [own or "", *key_providers], report)
    profile = profile or open_profile(found, own or "", *key_providers)
    options = options and protection.options_with(options, profile, len(sources))
    done = restore_sources(
        sources, launcher, options, report, login, begin, may_pause=may_pause, profile=profile
    )
    protection.note_stores(launcher, profile, store.location)
    return done


def seed_set(
    store: SnapshotRepository, name: str, launcher: Launcher, report: Report, profile: ClusterProfile
) -> Restored:
    """Restore a snapshot into the node directories of a cluster that has never run, without starting it.
    Its configuration must have the settings of `profile`. Raises AzimuthError on failure."""
    if not can_seed(launcher):
        raise ConfigError("--restore needs Valkey 9: start an empty cluster, and restore into that")
    check_complete(load_set(store, name))
    done = Restored()
    sources = snapshot_sources(store, name, [launcher.config.encryption, profile.key_provider], report)
    check_planned_has(f"snapshot {name}", needed_by(source.manifest for source in sources), launcher)
    _seed(sources, launcher, done, report, profile.access)
    protection.note_stores(launcher, profile, store.location)
    return done


def snapshot_sources(
    store: SnapshotRepository, name: str, trusted: Sequence[str], report: Report
) -> list[Source]:
    """Return the data files of snapshot `name`. `trusted` are the key providers to try. Raises
    SnapshotInvalid if the snapshot is damaged or its master key is not available."""
    found = load_set(store, name)
    keys = open_key(name, found.key, *trusted)
    check_present(store, found)
    check_here(store, found, report, keys)
    sources = [
        Source(
            f"snapshot {name}: shard {piece.snapshot.shard}",
            piece.snapshot.size,
            partial(fetched, store, name, piece, keys=keys),
            piece.snapshot,
            found.incomplete,
        )
        for piece in found.pieces
    ]
    return backup_sources(f"snapshot {name}", sources)


def restore_sources(
    sources: Sequence[Source],
    launcher: Launcher,
    options: UpOptions | None,
    report: Report,
    login: Login | None,
    begin: float,
    *,
    may_pause: bool,
    profile: ClusterProfile | None = None,
) -> Restored:
    """Restore `sources` into a new cluster if `options` is given, and otherwise into the launcher's empty
    one. `begin` is the monotonic time at which the command started. `options` must agree with
    the backup's `profile` (`options_with`)."""
    check_target_has(sources[0].label, needed_by(source.manifest for source in sources), launcher, options)
    done, profile = Restored(), profile or ClusterProfile()
    if options is None:
        protection.check_protects(launcher.config, profile)
        users = Access() if _has_newer_users(launcher, sources, profile.access) else profile.access
        with as_only_restore(launcher), protection.gaining_users(launcher, users, login) as admitted:
            _restore_to_running_cluster(
                sources, launcher, admitted, profile, done, report, may_pause=may_pause
            )
    else:
        _restore_to_new_cluster(sources, launcher, options, profile, done, report)
    nodes = [node for node in launcher.topology.nodes if not node.journal_only]
    done.endpoints = ["{}:{}".format(*node.client_address) for node in nodes]
    done.seconds = time.monotonic() - begin
    return done


def _has_newer_users(launcher: Launcher, sources: Sequence[Source], backup: Access) -> bool:
    """Return whether the target is the backup's own cluster, and has not lost its users. Those that it has
    deleted since the backup must not come back."""
    return _is_source(launcher, sources) and read_access(launcher).version >= backup.version


def _is_source(launcher: Launcher, sources: Sequence[Source]) -> bool:
    return any(it.manifest and it.manifest.cluster_id == launcher.topology.cluster_id for it in sources)


def _restore_to_running_cluster(
    sources: Sequence[Source],
    launcher: Launcher,
    login: Login | None,
    profile: ClusterProfile,
    done: Restored,
    report: Report,
    *,
    may_pause: bool,
) -> None:
    mark, loading = RestoreMark(launcher, mark_of(sources)), None
    primaries = plan(launcher, sum(source.size for source in sources)) if may_pause else {}
    with Target(launcher, login) as target, ExitStack() as stack:
        target.learn_owners(launcher)
        indexes = IndexRestore(target, read_indexes(target, sources, report))
        if primaries and not indexes.target_has_indexes:
            directory = stack.enter_context(scratch_directory("restore"))
            loading = Loading(launcher, target, primaries, directory, mark)
        target.check_empty()  # a cluster that has other data must never be marked
        is_source = _is_source(launcher, sources)
        stack.enter_context(protection.gaining_network_rules(launcher, target, profile, is_source=is_source))
        with mark.while_restoring(
            lambda: target.may_hold_restored_keys or bool(loading and loading.in_doubt)
        ):
            target.learn_owners(launcher)  # no slot moves while the shards have the mark
            fill(target, sources, done, report, loading)
            try:
                indexes.finish()
            except BaseException as why:
                why.add_note(_INDEXES_INCOMPLETE)
                raise
        try:
            protection.gain_settings(launcher, target, profile, len(sources))
        except BaseException as why:
            why.add_note("All data are restored and verified, but the backup's settings are not.")
            raise


def _restore_to_new_cluster(
    sources: Sequence[Source],
    launcher: Launcher,
    options: UpOptions,
    profile: ClusterProfile,
    done: Restored,
    report: Report,
) -> None:
    files, functions = dict[ShardId, ShardFile](), dict[str, bytes]()
    login = None if profile.access.is_open else protection.new_login()
    first_users = Access() if login is None else protection.admitting(Access(), login)

    def begin() -> None:
        nonlocal files, functions
        if can_seed(launcher):
            files, functions = _seed(sources, launcher, done, report, first_users)

    target: Target | None = None
    has_admitted_clients = False

    def has_writes() -> bool:
        # The restore's own writes are commits too, so only the engines' counters can show whether a client
        # wrote.
        if files and login is not None and not has_admitted_clients:
            return False
        return freeze_and_find_writes(launcher) if files or not target else target.may_have_client_writes()

    mark = RestoreMark(launcher, mark_of(sources))
    with ExitStack() as links, new_cluster(launcher, options, report, begin, has_writes):
        if login is not None and not files:
            protection.replace_users(launcher, lambda current: first_users)
        target = links.enter_context(Target(launcher, login, undoes=False))
        # Shards that start from files have every key at once, so their first backups need no mark.
        with mark.after_failure() if files else mark.until_success():
            indexes = IndexRestore(target, read_indexes(target, sources, report))
            if files:
                _check_seeded(target, files, functions, done)
            else:
                fill(target, sources, done, report)
            indexes.finish()
        protection.gain_settings(launcher, target, profile, len(sources))
        if profile.access.users or login is not None:
            has_admitted_clients = True
            protection.replace_users(launcher, lambda current: profile.access)


def _check_seeded(
    target: Target, files: dict[ShardId, ShardFile], functions: dict[str, bytes], done: Restored
) -> None:
    """Verify a new cluster that was started from restored data files.

    Each shard must have the same key counts and function libraries as its file. The key count is not enforced
    on a shard that clients may already have written to.
    """
    begin = time.monotonic()
    for shard, file in files.items():
        target.note_loaded(shard, counts_from_file=True)
        for database, (keys, expiring) in file.counts.items():
            target.expect(database, shard, keys, expiring)
    for shard in files:
        try:
            target.check_counts(but=files.keys() - {shard})
        except RestoreFailed:
            if not target.has_client_writes(shard):
                raise
    done.verify_s += time.monotonic() - begin
    _finish(target, functions, done, files)


def _seed(
    sources: Sequence[Source], launcher: Launcher, done: Restored, report: Report, access: Access
) -> tuple[dict[ShardId, ShardFile], dict[str, bytes]]:
    begin = time.monotonic()
    try:
        files, functions = seed(
            launcher, sources, partial(inspect_file, plain=launcher.config.plain), report, access
        )
    except OSError as error:
        raise RestoreFailed(f"{error.filename or launcher.directory}: {error.strerror}") from None
    _count(files, done, begin)
    return files, functions


def _count(files: dict[ShardId, ShardFile], done: Restored, begin: float) -> None:
    done.copy_s += time.monotonic() - begin
    for file in files.values():
        done.keys += sum(keys for keys, _ in file.counts.values()) - file.expired
        done.bytes += file.manifest.size
        done.expired += file.expired


def fill(
    target: Target, sources: Sequence[Source], done: Restored, report: Report, loading: Loading | None = None
) -> None:
    """Restore `sources` into an empty running cluster. If `loading` is given, first try to send each shard a
    whole data file. Any data that was not loaded that way is written with ordinary commands."""
    begin = time.monotonic()
    target.check_empty()
    target.disk_space.check(sum(source.size for source in sources))
    functions: dict[str, bytes] = {}
    with _undone_on_error(target, report):
        if loading is not None:
            loading.run(sources, partial(inspect_file, plain=target.config.plain), functions, report)
            _count(loading.taken, done, begin)
            sources = loading.left
        for some in side_by_side(sources, memory_bytes()):
            copy_files(some, target, functions, done, report)
        _finish(target, functions, done, loading.taken if loading else ())


def _finish(
    target: Target, functions: dict[str, bytes], done: Restored, serving: Collection[ShardId] = ()
) -> None:
    """Finish a restore: check each shard's key count and load the function libraries. The count is not
    checked for the shards in `serving`, because clients may already have changed their data."""
    begin = time.monotonic()
    target.check_counts(but=serving)
    # Libraries come last, because an undo cannot remove them. The first shard keeps them for all shards.
    if functions and target.config.topology.shards[0].id in serving:
        target.await_equal_functions()
    elif functions:
        target.load_functions(functions)
        target.check_functions(functions)
    done.functions = len(functions)
    done.verify_s += time.monotonic() - begin


def inspect_file(scratch: Scratch, label: str, functions: dict[str, bytes], *, plain: bool) -> None:
    """Check that a restore's source file is compatible with the target cluster. `scratch` is a temporary
    engine that has loaded the file. Also adds the file's function libraries to `functions`."""
    check_databases(scratch, label, plain=plain)
    for library, code in sorted(scratch.functions().items()):
        if functions.setdefault(library, code) != code:
            raise SnapshotInvalid(f"{label}: the function library {library!r} differs from another file's")


def file_source(rdb: Path, keys: FileKeys | None = None, label: str = "") -> Source:
    """Return the source for a local RDB file that the engine can load. `keys` decrypt it."""
    file = DataFile(rdb, keys)
    return Source(label or rdb.name, file.size(), lambda report: nullcontext(file))


@contextmanager
def _undone_on_error(target: Target, report: Report) -> Iterator[None]:
    """Remove the restored keys if the `with` block fails or is interrupted. If some keys must stay, add a
    note to the exception that names their shards."""

    def report_if_possible(what: str, done: int, total: int) -> None:
        with suppress(BaseException):  # reporting may be the failure: a closed terminal, a cancelled task
            report(what, done, total)

    try:
        yield
    except BaseException as why:
        try:
            with uninterrupted():
                kept = target.take_back(report_if_possible) if target.undoes else []
        except (AzimuthError, redis.exceptions.RedisError) as error:
            raise RestoreFailed(f"{why}; and what was written could not be removed again: {error}") from None
        if kept:
            why.add_note(
                f"The restored keys stay in shard {', '.join(kept)} and may be incomplete, because a client "
                "may have written there. To start over, run FLUSHALL on each primary; that also deletes the "
                "clients' keys."
            )
        raise
