"""The settings in which a cluster remembers the location and the identity of each store that it has used."""

import os
import socket
import zlib
from pathlib import Path
from typing import Final

from azimuth.cluster.node.setting_names import STORE_PREFIX
from azimuth.cluster.shard.settings import Values
from azimuth.cluster.system.config import ClusterConfig

ON_HOST: Final = "host://"  # followed by a host's name and a path: a store that only this host can reach


def normalized(location: str) -> str:
    """Return the spelling of `location` that the cluster remembers. Links are not resolved, because they may
    be on the volume that is missing."""
    return location.rstrip("/") if "://" in location else os.path.abspath(location)


def store_checksum(location: str) -> int:
    """Return the number by which a node's status names the store that its cluster.toml had at its start."""
    return zlib.crc32(os.fsencode(normalized(location)))


def store_setting(location: str) -> str:
    return STORE_PREFIX + normalized(location)


def on_this_host(path: str = "/") -> str:
    """Return the location by which the cluster remembers the store in this host's directory `path`."""
    return f"{ON_HOST}{socket.gethostname()}{normalized(path)}"


def remembered_stores(values: Values) -> dict[str, str]:
    """Return the identity of each store in the settings `values`, by its location."""
    return {
        name.removeprefix(STORE_PREFIX): it for name, it in values.items() if name.startswith(STORE_PREFIX)
    }


def identity_at(location: str, values: Values) -> str:
    """Return the identity that the store at `location` must have, or "" if the cluster has not used it."""
    if "://" not in location and store_setting(location) not in values:
        for known, identity in remembered_stores(values).items():
            if "://" not in known and os.path.realpath(known) == os.path.realpath(location):
                return identity
    return values.get(store_setting(location), "")


def has_one_host(config: ClusterConfig) -> bool:
    return len({node.host for node in config.topology.nodes}) == 1


def is_inside(location: str, directory: Path) -> bool:
    return Path(normalized(location)).is_relative_to(os.path.abspath(directory))


def differs_by_host(location: str, config: ClusterConfig, directory: Path) -> bool:
    """Return whether each host has its own store at `location`, in its copy of the cluster's `directory`. No
    identity fits all of those, so an encrypted cluster remembers each by its host, without one."""
    return is_inside(location, directory) and not has_one_host(config)
