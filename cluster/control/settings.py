"""Read and change a cluster's cluster-wide settings (runtime/settings/schema.py names them).

A change is committed by the leader of the first shard, and then confirmed by each node. This writes no file
and takes no lock, except for a stopped cluster on this machine (local/stopped_settings.py).
"""

from collections.abc import Mapping
from functools import partial
from typing import Final

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.stopped_settings import (
    change_stored,
    config_with,
)
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.front.commands.parameters import PARAMETERS, checked
from azimuth.cluster.operations.settings import (
    Edit,
    NodeSettings,
    Settings,
    commit_settings,
    effective_values,
    is_cluster_stopped,
    settings_when_stopped,
)
from azimuth.cluster.runtime.settings.schema import (
    NETWORK_ALLOW,
    PARAMETER,
    SNAPSHOT,
    with_changes,
    without_secret,
)
from azimuth.cluster.shard.settings import Changes, SettingsRecord, Values
from azimuth.cluster.system.config import ClusterConfig

NETWORK_RULES_MAX: Final = 500  # a node parses the rules on its event loop, which delays its heartbeats


# -- reading -----------------------------------------------------------------------------------------------


def effective_config(launcher: Launcher) -> ClusterConfig:
    """Return the contents of cluster.toml with the cluster-wide settings that are in effect. Returns only the
    file's contents if neither a node nor its files can be consulted."""
    return config_with(launcher.config, effective_values(launcher))


# -- changing ----------------------------------------------------------------------------------------------


def change_settings(launcher: Launcher, edit: Edit) -> Settings:
    """Change settings, and wait until the nodes that answer have applied the change.

    `edit(values)` gets the current settings and returns the changes. It is called again if another command
    changes one of those settings first, so no update is lost.

    Raises ConfigError if the change is invalid, cannot be committed, or is refused by an engine; the settings
    are then as before. Raises AzimuthError if it is unknown whether the change was committed.
    """
    if launcher.config.durability == "async":
        raise ConfigError("an asynchronous cluster has no cluster-wide settings")
    edit = partial(_edit_within_limits, edit)
    with launcher.admin() as admin:
        nodes = NodeSettings(launcher, admin)
        nodes.survey()
        if not nodes.replies:
            if is_cluster_stopped(launcher):
                with launcher.locked():
                    if is_cluster_stopped(launcher):
                        return settings_when_stopped(launcher, change_stored(launcher, edit))
            nodes.survey()  # the cluster may have been started meanwhile
        before, wanted = commit_settings(launcher, nodes, edit, _public)
        nodes.wait_for(wanted)
        refusing = [node for node in sorted(nodes.replies) if nodes.refusal(node, wanted)]
        if refusing:
            refusal = nodes.refusal(refusing[0], wanted)
            _undo(launcher, nodes, before, wanted)
            raise ConfigError(f"the engine of node {refusing[0]} {refusal}. The change was undone")
        return nodes.summary(nodes.newest().merged(wanted).values, wanted)


def _edit_within_limits(edit: Edit, values: Values) -> Changes:
    """Return the changes `edit(values)`. Raises ConfigError if they add network rules beyond the limit. A
    longer list from cluster.toml may still be shortened."""
    changes = edit(values)
    count = len((changes.get(NETWORK_ALLOW) or "").split())
    if count > max(NETWORK_RULES_MAX, len(values.get(NETWORK_ALLOW, "").split())):
        raise ConfigError(
            f"that makes {count:,} network rules, and the limit is {NETWORK_RULES_MAX}: allow larger "
            "networks, such as 10.0.0.0/16, or use a firewall. Nothing was changed"
        )
    return changes


def _public(changes: Changes) -> Changes:
    return {name: without_secret(name, value) for name, value in changes.items()}


def _undo(launcher: Launcher, nodes: NodeSettings, before: Values, made: SettingsRecord) -> None:
    """Restore the values `before` of the settings in `made`, except for those that were changed again."""

    def restore(values: Values) -> Changes:
        return {name: before.get(name) for name, it in made.changes.items() if values.get(name) == it.value}

    nodes.survey()
    try:
        nodes.wait_for(commit_settings(launcher, nodes, restore, _public)[1])
    except AzimuthError as error:
        raise AzimuthError(f"an engine refuses the value, and undoing the change failed: {error}") from None


# -- the changes that several callers make ----------------------------------------------------------------


def set_parameters(
    launcher: Launcher, values: Mapping[str, object], *, reset_others: bool = False
) -> Settings:
    """Set engine parameters. With `reset_others`, all other parameters return to their defaults."""
    changes = {PARAMETER + name: value for name, value in checked(values, "").items()}

    def edit(current: Values) -> Changes:
        others = [PARAMETER + name for name in PARAMETERS if reset_others and PARAMETER + name in current]
        return {**dict.fromkeys(others), **changes}

    return change_settings(launcher, edit)


def parameters_in(values: Values) -> dict[str, str]:
    """Return the engine parameters among the settings `values`, by the parameter's name."""
    return {name.removeprefix(PARAMETER): it for name, it in values.items() if name.startswith(PARAMETER)}


def set_schedule(
    launcher: Launcher,
    *,
    daily_at: str | None = None,
    retention_days: int | None = None,
    store: str | None = None,
    archive_days: int | None = None,
) -> Settings:
    """Change the settings of the daily snapshot and the log archive. Those that are None stay as they are."""
    given = {
        "daily_at": daily_at,
        "retention_days": retention_days,
        "store": store,
        "archive_days": archive_days,
    }
    changes = {SNAPSHOT + name: str(value) for name, value in given.items() if value is not None}
    with_changes(launcher.config, changes)
    return change_settings(launcher, lambda values: changes)
