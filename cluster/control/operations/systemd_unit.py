"""Generates a node's systemd unit from deploy/systemd/azimuth.service.

That unit lets a node write only to its data directory, which also holds its log files, and to a private
/tmp. It hides the home directories and the host's temporary directories. This module relaxes these rules as
far as the paths in the cluster's configuration require.
"""

import os
import shlex
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import azimuth
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.config import ClusterConfig
from azimuth.cluster.system.valkey.modules import parse_module
from azimuth.cluster.types import NodeId

DATA: Final = "/var/lib/azimuth"
TEMPLATE: Final = Path(azimuth.__file__).parent / "deploy" / "systemd" / "azimuth.service"
_HOMES: Final = ("/home", "/root", "/run/user", "~", "$HOME")
_TEMPORARY: Final = ("/tmp", "/var/tmp")


def render_unit(config: ClusterConfig, node: NodeId) -> str:
    """Return the unit of `node`. Raises ConfigError if a unit cannot name the cluster's store."""
    # Each unit names its node, so that it still starts after a second node is added to the host.
    changes = {f"--data {DATA}/node": f"--node {node} --data {DATA}/{node}"}
    writable = [store] if (store := shared_directory(config)) else []
    used = [*writable, *_paths_to_read(config)]
    if store:
        changes["time-sync.target"] = "time-sync.target remote-fs.target"
    if _any_below(used, _HOMES):
        changes["ProtectHome=yes"] = "ProtectHome=read-only"
    if _any_below(used, _TEMPORARY):
        changes["PrivateTmp=yes"] = "PrivateTmp=no"
        writable += _TEMPORARY
    if writable:
        changes["ProtectSystem=strict"] = "\n".join(["ProtectSystem=strict", *map(_allow_writes, writable)])
    unit = TEMPLATE.read_text(encoding="utf-8")
    for old, new in changes.items():
        assert old in unit
        unit = unit.replace(old, new, 1)
    return unit


def shared_directory(config: ClusterConfig) -> str:
    """Return the store of daily snapshots and of the log archive if it is an absolute path, otherwise ""."""
    store = config.snapshots.store
    return os.path.normpath("/" + store.lstrip("/")) if store.startswith("/") else ""


def _paths_to_read(config: ClusterConfig) -> list[str]:
    """Return the paths of the engine, the modules, the certificates and the master key or its command."""
    kind, _, key = config.encryption.partition(":")
    keys = shlex.split(key) if kind == "command" else [key]
    return [
        config.engine_path or "",
        config.tls,
        *keys,
        *(str(parse_module(it).path) for it in config.modules),
    ]


def _any_below(paths: Iterable[str], directories: Iterable[str]) -> bool:
    return any(Path(os.path.normpath(path)).is_relative_to(above) for path in paths for above in directories)


def _allow_writes(path: str) -> str:
    """Return the setting that makes `path` writable. With its "-", a node also starts if `path` is missing,
    and reports that as a problem of its backups."""
    if not path.isprintable():
        raise ConfigError(f"{path!r}: a systemd unit cannot name a path with control characters")
    escaped = path.replace("\\", "\\\\").replace('"', '\\"').replace("%", "%%")
    return f'ReadWritePaths="-{escaped}"'
