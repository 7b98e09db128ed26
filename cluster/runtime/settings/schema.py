"""The names of the cluster-wide settings (shard/settings.py), and their place in the configuration.

To add a setting, give it a field in `ClusterConfig` and a row in `SETTINGS`. It is then read from
cluster.toml, replicated, validated, and included in the configuration that `with_values` returns.

IAM access keys are settings too, one for each key. They come from iam-keys.json and are secret.
"""

import json
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any, Final, NamedTuple

from azimuth.cluster.access.process.iam import IamKey
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.front.commands.parameters import PARAMETERS, TIMEOUT, checked
from azimuth.cluster.node.setting_names import (
    ALLOWED_COMMANDS,
    AUTO_HANDOVER,
    DAILY_LINEAGE,
    PARAMETER_PREFIX,
    PREFERRED_REGION,
    STORE_PREFIX,
    UNFINISHED_PREFIX,
)
from azimuth.cluster.node.setting_names import NETWORK_ALLOW as NETWORK_ALLOW
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.system.allowed_commands import allowed_commands
from azimuth.cluster.system.config import ClusterConfig, SnapshotSettings
from azimuth.cluster.system.security.allowlist import checked_network, sorted_networks

PARAMETER: Final = PARAMETER_PREFIX
SNAPSHOT: Final = "snapshots."
IAM_KEY: Final = "iam."
VALUES_BYTES_MAX: Final = 512 << 10


class Setting(NamedTuple):
    """The conversion of one setting from and to `ClusterConfig`. None stands for the default."""

    read: Callable[[ClusterConfig], str | None]
    write: Callable[[ClusterConfig, str | None], ClusterConfig]  # raises ConfigError or ValueError


def _read_parameter(name: str, config: ClusterConfig) -> str | None:
    return config.engine_parameters.get(name)


def _write_parameter(name: str, config: ClusterConfig, value: str | None) -> ClusterConfig:
    parameters = {other: text for other, text in config.engine_parameters.items() if other != name}
    if value is not None:
        # The engine validates the others, which may come from CONFIG SET in a form that is not canonical.
        parameters |= checked({name: value}, "") if name == TIMEOUT else {name: value}
    return replace(config, engine_parameters=parameters)


def _read_networks(config: ClusterConfig) -> str | None:
    return None if config.network_allow is None else " ".join(config.network_allow)


def _write_networks(config: ClusterConfig, value: str | None) -> ClusterConfig:
    allow = None if value is None else sorted_networks(map(checked_network, value.split()))
    return replace(config, network_allow=allow)


def _read_commands(config: ClusterConfig) -> str | None:
    return " ".join(config.allow_commands) or None


def _write_commands(config: ClusterConfig, value: str | None) -> ClusterConfig:
    return replace(config, allow_commands=allowed_commands((value or "").split()))


def _read_preferred_region(config: ClusterConfig) -> str | None:
    regions = config.topology.regions
    return regions.preferred if regions else None


def _write_preferred_region(config: ClusterConfig, value: str | None) -> ClusterConfig:
    regions = replace(config.topology.regions, preferred=value or "")
    return replace(config, topology=replace(config.topology, regions=regions))


def _read_auto_handover(config: ClusterConfig) -> str | None:
    return None if config.auto_handover else "false"


def _write_auto_handover(config: ClusterConfig, value: str | None) -> ClusterConfig:
    if value not in (None, "false"):
        raise ValueError(value)
    return replace(config, auto_handover=value is None)


def _snapshot_setting(field: str) -> Setting:
    default: Any = getattr(SnapshotSettings(), field)

    def read(config: ClusterConfig) -> str | None:
        value = getattr(config.snapshots, field)
        return None if value == default else str(value)

    def write(config: ClusterConfig, value: str | None) -> ClusterConfig:
        changed = {field: default if value is None else type(default)(value)}
        return replace(config, snapshots=replace(config.snapshots, **changed))

    return Setting(read, write)


SETTINGS: Final[dict[str, Setting]] = {
    **{
        PARAMETER + name: Setting(partial(_read_parameter, name), partial(_write_parameter, name))
        for name in PARAMETERS
    },
    NETWORK_ALLOW: Setting(_read_networks, _write_networks),
    ALLOWED_COMMANDS: Setting(_read_commands, _write_commands),
    AUTO_HANDOVER: Setting(_read_auto_handover, _write_auto_handover),
    PREFERRED_REGION: Setting(_read_preferred_region, _write_preferred_region),
    SNAPSHOT + "archive_days": _snapshot_setting("archive_days"),
    SNAPSHOT + "daily_at": _snapshot_setting("daily_at"),
    SNAPSHOT + "retention_days": _snapshot_setting("retention_days"),
    SNAPSHOT + "store": _snapshot_setting("store"),
}


def is_in_config(name: str) -> bool:
    return name in SETTINGS


def values_of(config: ClusterConfig) -> dict[str, str]:
    """Return the cluster-wide settings to which `config` gives a value."""
    return {name: value for name, setting in SETTINGS.items() if (value := setting.read(config)) is not None}


def with_changes(config: ClusterConfig, changes: Changes) -> ClusterConfig:
    """Return `config` with `changes` applied. Raises ConfigError for an unknown name or an invalid value.
    Changes of IAM keys are only validated."""
    for name, value in changes.items():
        try:
            if name in SETTINGS:
                config = SETTINGS[name].write(config, value)
            elif name == DAILY_LINEAGE or name.startswith((STORE_PREFIX, UNFINISHED_PREFIX)):
                continue  # it has no place in the configuration
            elif not is_iam_key(name):
                raise ConfigError(f"{name[:80]!r} is not a setting of this version")
            elif value is not None:
                _decode_key(value)
        except ValueError:
            raise ConfigError(f"{name}: the value is invalid") from None
    return config


def with_values(config: ClusterConfig, values: Values) -> ClusterConfig:
    """Return `config` with all its cluster-wide settings replaced by `values`. Names and values that only a
    newer release understands are skipped."""
    present = values_of(config)
    for name in SETTINGS:
        if values.get(name) != present.get(name):
            with suppress(ConfigError):
                config = with_changes(config, {name: values.get(name)})
    return config


# -- IAM access keys ---------------------------------------------------------------------------------------


def is_iam_key(name: str) -> bool:
    return name.startswith(IAM_KEY)


def values_of_keys(keys: Mapping[str, IamKey]) -> dict[str, str]:
    """Return a setting for each IAM access key."""
    return {IAM_KEY + name: json.dumps(key) for name, key in keys.items()}


def keys_in(values: Values) -> dict[str, IamKey]:
    """Return the IAM access keys among `values`, by their id."""
    keys = {}
    for name in filter(is_iam_key, values):
        with suppress(ValueError):  # written by a newer release
            keys[name.removeprefix(IAM_KEY)] = _decode_key(values[name])
    return keys


def without_secret(name: str, value: str | None) -> str | None:
    """Return the value of a setting as it may leave a node: an IAM access key loses its secret."""
    if value is None or not is_iam_key(name):
        return value
    try:
        return json.dumps(_decode_key(value)._replace(secret=""))
    except ValueError:
        return ""


def _decode_key(value: str) -> IamKey:
    match json.loads(value):
        case [str(secret), str(region), list(users)]:
            return IamKey(secret, region, tuple(map(str, users)))
        case _:
            raise ValueError("not an access key")
