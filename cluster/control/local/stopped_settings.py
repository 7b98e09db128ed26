"""Read and change the cluster-wide settings of a cluster on this machine through its files.

The nodes' copies (node/settings.py) serve while the cluster is stopped. cluster.toml and iam-keys.json serve
before its first start.
"""

import os
import time
from contextlib import ExitStack, closing, suppress
from pathlib import Path

from azimuth.cluster.access.process import iam_keys
from azimuth.cluster.control.local.cluster_directory import ClusterDirectory
from azimuth.cluster.errors import AzimuthError
from azimuth.cluster.node.data_directory.files import SNAPSHOTS_NAME
from azimuth.cluster.operations.settings import Edit
from azimuth.cluster.runtime.settings import schema
from azimuth.cluster.runtime.settings.schema import with_values
from azimuth.cluster.runtime.storage.data_directory import has_log
from azimuth.cluster.shard.settings import Changes, LocalSettings, SettingsRecord, Values, decode_local
from azimuth.cluster.shard.snapshot.store import SETTINGS_NAME, save_settings
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.directory import RealDirectory, RealFile
from azimuth.cluster.system.security.node_keys import open_keys, read_wrapped
from azimuth.cluster.wal.encrypted_files import MARK, EncryptedDirectory, EncryptedFile
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import File


def read_stored(launcher: ClusterDirectory) -> Values:
    """Return the settings with which the cluster's nodes on this machine would start now."""
    copies = [_read_copy(launcher, data, _file_keys(launcher, data)) for data in _data_directories(launcher)]
    return _merged(copies or [_after_startup(launcher, LocalSettings())]).values


def change_stored(launcher: ClusterDirectory, edit: Edit) -> Values:
    """Change the settings of a stopped cluster, and return all settings. The caller must hold the lock.

    `edit(values)` returns the changes. The nodes append them to their logs at the next start.
    """
    with ExitStack() as opened:
        nodes = []
        for data in _data_directories(launcher):
            directory = opened.enter_context(
                closing(RealDirectory(data / SNAPSHOTS_NAME, "snapshot directory"))
            )
            keys = _file_keys(launcher, data)
            view = directory if keys is None else EncryptedDirectory(directory, keys)
            nodes.append((view, _read_copy(launcher, data, keys)))
        if not nodes:
            _write_files(launcher, edit(read_stored(launcher)))
            return read_stored(launcher)
        record = _merged([copy for _, copy in nodes])
        changes = edit(record.values)
        schema.with_changes(launcher.config, changes)
        record = record.merged(record.successors(changes, time.time_ns() // 1_000_000))
        for view, copy in nodes:
            save_settings(view, copy.merged(record).encode(launcher.topology.cluster_id))
        return record.values


def _write_files(launcher: ClusterDirectory, changes: Changes) -> None:
    """Write `changes` to cluster.toml and iam-keys.json. The caller must hold the lock."""
    if (config := schema.with_changes(launcher.config, changes)) != launcher.config:
        launcher.change(config)
    with iam_keys.changing(launcher.directory) as keys:
        values = {**schema.values_of_keys(keys), **changes}
        keys.clear()
        keys.update(schema.keys_in({name: value for name, value in values.items() if value is not None}))


def _data_directories(launcher: ClusterDirectory) -> list[Path]:
    return [data for data in map(launcher.node_directory, launcher.node_ids()) if has_log(data)]


def _file_keys(launcher: ClusterDirectory, data: Path) -> FileKeys | None:
    """Return the keys of a node's files, or None if the node has not encrypted them."""
    keys = None if read_wrapped(data) is None else open_keys(data, launcher.config.encryption, needed=True)
    return None if keys is None else keys.files


def _read_copy(launcher: ClusterDirectory, data: Path, keys: FileKeys | None) -> LocalSettings:
    """Return the settings with which the node in `data` would start. Takes no lock, so that a starting node
    is not disturbed."""
    try:
        with closing(RealFile(os.open(data / SNAPSHOTS_NAME / SETTINGS_NAME, os.O_RDONLY))) as raw:
            file: File = raw if keys is None or raw.read(0, len(MARK)) != MARK else EncryptedFile(raw, keys)
            copy = decode_local(file.read(0, file.size()), launcher.topology.cluster_id)
    except PermissionError:
        raise
    except OSError, ValueError:  # missing or damaged, which the node also takes for empty
        copy = LocalSettings()
    return _after_startup(launcher, copy)


def _after_startup(launcher: ClusterDirectory, copy: LocalSettings) -> LocalSettings:
    """Return `copy` with the edits that a starting node would find in cluster.toml and iam-keys.json."""
    now_ms = time.time_ns() // 1_000_000
    copy = copy.after_reading(schema.values_of(launcher.config), schema.is_in_config, now_ms, at_startup=True)
    if not (launcher.directory / iam_keys.NAME).exists():
        return copy
    keys = schema.values_of_keys(iam_keys.load(launcher.directory))
    return copy.after_reading(keys, schema.is_iam_key, now_ms, at_startup=True)


def _merged(copies: list[LocalSettings]) -> SettingsRecord:
    record = SettingsRecord()
    for copy in copies:
        record = record.merged(copy.record)
    return record


def config_with(config: ClusterConfig, settings: Values | None) -> ClusterConfig:
    """Return `config` with the cluster-wide `settings`, or unchanged if they are unknown or invalid."""
    with suppress(AzimuthError, OSError):
        if settings is not None:
            return with_values(config, settings)
    return config
