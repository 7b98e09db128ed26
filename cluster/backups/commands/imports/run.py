"""Runs an import: checks the target and the files, converts the files where needed, and restores them."""

import os
import shutil
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import redis

from azimuth.cluster.backups.commands.catalog import Report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.imports.convert import convert
from azimuth.cluster.backups.commands.imports.duplicates import check_no_duplicates
from azimuth.cluster.backups.commands.imports.engine import TargetEngine, empty_engine
from azimuth.cluster.backups.commands.imports.inputs import input_files
from azimuth.cluster.backups.commands.imports.permissions import PermissionCheck, restricted_user
from azimuth.cluster.backups.commands.imports.survey import Survey, scaled
from azimuth.cluster.backups.commands.needed_modules import check_target_has
from azimuth.cluster.backups.commands.restore import bulk_load
from azimuth.cluster.backups.commands.restore.disk_space import memory_limits
from azimuth.cluster.backups.commands.restore.indexes import IndexRestore, SourceIndexes, list_indexes
from azimuth.cluster.backups.commands.restore.key_writer import MORE_MEMORY, Target
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.backups.commands.restore.run import (
    Restored,
    check_up,
    check_vacant,
    file_source,
    restore_sources,
)
from azimuth.cluster.backups.commands.restore.shard_link import Login
from azimuth.cluster.backups.commands.scratch_engine import Scratch, loaded
from azimuth.cluster.control.local import up
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.ports import once_released
from azimuth.cluster.control.local.up import UpOptions
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.valkey.binary import find_engine
from azimuth.cluster.system.valkey.modules import find_modules
from azimuth.cluster.types import ShardId
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys


@dataclass(frozen=True, slots=True)
class Imported:
    """The result of an import or of its dry run."""

    files: list[str]  # their labels
    size: int  # bytes of all files
    keys: int  # in the files, including expired ones
    warnings: list[str]
    restored: Restored | None  # None after a dry run


def import_files(
    places: Sequence[str],
    launcher: Launcher,
    options: UpOptions | None,
    report: Report,
    login: Login | None = None,
    *,
    may_pause: bool = True,
    dry_run: bool = False,
) -> Imported:
    """Import RDB files into the launcher's empty cluster, or into a new cluster if `options` is given.

    Each of `places` is a file or a directory, on this machine or in S3. Raises AzimuthError on failure. A
    failed import removes its keys, or the cluster that it created; if it cannot, the error says so.
    """
    begin = time.monotonic()
    with ExitStack() as stack:
        files = stack.enter_context(input_files(places, report))
        size = sum(file.size for file in files)
        # Check the target first, because reading the files may take minutes.
        if options is None:
            config, target = launcher.config, stack.enter_context(_empty_target(launcher, login, size))
            uses_commands = not (may_pause and bulk_load.plan(launcher, size)) or bool(list_indexes(target))
            user = restricted_user(launcher, login)
        else:
            config, target, uses_commands, user = _planned_cluster(launcher, options, size), None, False, None
        engine = TargetEngine(
            find_engine(config.engine_path), find_modules(config.modules, launcher.directory)
        )
        limit = config.limits.command_bytes_max if uses_commands else None
        survey = Survey(engine, plain=config.plain, command_bytes_max=limit)
        survey.read(files, report)
        _check_function_names(survey, engine)
        indexes, check_keys = _read_indexes(survey, engine), None
        if target is not None:
            target.check_libraries(survey.functions)
            index_restore = IndexRestore(target, indexes)
            if user is not None:
                check = PermissionCheck(
                    user, stack.enter_context(empty_engine(engine.binary, engine.modules))
                )
                check.check_indexes(index_restore.commands())
                if uses_commands:
                    check.check_libraries(target.missing_libraries(survey.functions))
                    check_keys = partial(check.check_keys, target)
        check_no_duplicates(survey.files, engine, report)
        sources = stack.enter_context(_converted(survey, engine, report, encrypts=bool(config.encryption)))
        # A restore of whole files makes these checks itself, before it writes.
        if dry_run or uses_commands:
            memory = _load_each(sources, engine, check_keys, report)
            if target is not None:
                _check_memory(launcher, target, memory)
        restored = None
        if not dry_run:
            restored = restore_sources(
                sources, launcher, options, report, login, begin, may_pause=not uses_commands
            )
    keys = sum(file.keys.total() for file in survey.files)
    return Imported([file.label for file in files], size, keys, survey.warnings, restored)


@contextmanager
def _empty_target(launcher: Launcher, login: Login | None, size: int) -> Iterator[Target]:
    """Yield connections to the launcher's cluster. Raises AzimuthError unless it runs, is empty, and has disk
    space for `size` bytes."""
    check_up(launcher)
    check_target_has("the import", {}, launcher, None)
    with Target(launcher, login) as target:
        target.learn_owners(launcher)
        target.check_empty()
        target.disk_space.check(size)
        yield target


def _planned_cluster(launcher: Launcher, options: UpOptions, size: int) -> ClusterConfig:
    """Return the configuration that a new cluster would get. Raises AzimuthError if it cannot be created, or
    if its nodes' copies of `size` bytes do not fit on the disk."""
    check_vacant(launcher)
    config = once_released(lambda: up.plan(options), None)
    existing = next(it for it in (launcher.directory, *launcher.directory.absolute().parents) if it.exists())
    need, free = (
        size * len(config.topology.nodes) // len(config.topology.shards),
        shutil.disk_usage(existing).free,
    )
    if need > free:
        raise ConfigError(
            f"{launcher.directory}: the disk is too full: {need // 1_000_000:,} MB are needed at least, and "
            f"{free // 1_000_000:,} MB are free"
        )
    return config


def _check_function_names(survey: Survey, engine: TargetEngine) -> None:
    """Raise ConfigError if the libraries of several files cannot be loaded together, because two of them
    register the same function."""
    if len(survey.files) < 2 or len(survey.functions) < 2:
        return
    with empty_engine(engine.binary, engine.modules) as scratch:
        for name, code in sorted(survey.functions.items()):
            try:
                scratch.client.execute_command("FUNCTION", "LOAD", code)
            except redis.exceptions.ResponseError as error:
                raise ConfigError(
                    f"the function library {name!r} is refused, so nothing was written ({error}): change or "
                    "delete it on its source, and save again"
                ) from None


def _read_indexes(survey: Survey, engine: TargetEngine) -> SourceIndexes:
    """Return the search indexes of the files. Raises AzimuthError if a client could not create them."""
    indexes = SourceIndexes(engine.binary, engine.modules)
    for found in survey.files:
        indexes.add(found.file.label, found.module_data)
    return indexes


@contextmanager
def _converted(
    survey: Survey, engine: TargetEngine, report: Report, *, encrypts: bool
) -> Iterator[list[Source]]:
    """Yield the files in a format that the engine reads. Converted copies are temporary. With `encrypts`,
    they are encrypted with a key that is never stored."""
    keys = FileKeys(os.urandom(KEY_BYTES), os.urandom) if encrypts else None
    total, before = sum(it.file.size for it in survey.files if it.needs_conversion), 0
    sources = []
    with scratch_directory("import") as directory:
        for number, found in enumerate(survey.files):
            file = DataFile(found.file.path)
            if found.needs_conversion:
                file = DataFile(Path(directory, f"{number}.rdb"), keys)
                convert(found, engine, file, scaled(report, before, total))
                before += found.file.size
            source = file_source(file.path, file.keys, found.file.label)
            sources.append(source._replace(has_own_format=found.has_own_format or found.needs_other_types))
        yield sources


def _load_each(
    sources: Sequence[Source],
    engine: TargetEngine,
    check_keys: Callable[[Scratch, str, Report], None] | None,
    report: Report,
) -> Counter[int]:
    """Load each file into a temporary engine, which validates every value, and pass that engine and the
    file's label to `check_keys`. Returns the bytes of memory that each slot needs. Raises
    AzimuthError if a file is refused."""
    memory = Counter[int]()
    for source in sources:
        with (
            source.open(report) as file,
            loaded(engine.binary, file, source.label, report, modules=engine.modules) as scratch,
        ):
            if check_keys is not None:
                check_keys(scratch, source.label, report)
            memory += scratch.memory_by_slot()
    return memory


def _check_memory(launcher: Launcher, target: Target, memory: Counter[int]) -> None:
    """Raise ConfigError if the data exceed the `maxmemory` of a shard of the running `target`. `memory` holds
    the bytes that each slot needs."""
    needs = Counter[ShardId]()
    for slot, size in memory.items():
        needs[target.shard_of[slot]] += size
    for shard, limit in memory_limits(launcher).items():
        if needs[shard] > limit:
            raise ConfigError(
                f"the data need {needs[shard] // 1_000_000:,} MB of memory in shard {shard}, more than its "
                f"`maxmemory` allows; {MORE_MEMORY}"
            )
