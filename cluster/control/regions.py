"""Change the preferred region: a cluster-wide setting, which may differ from cluster.toml."""

from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.setting_names import PREFERRED_REGION
from azimuth.cluster.operations.settings import Settings


def prefer_region(launcher: Launcher, name: str) -> Settings:
    """Make `name` the preferred region, or prefer none if `name` is "". Raises ConfigError if there is no
    such region, or if a shard cannot have its primary there."""
    topology = launcher.topology
    if not topology.regions:
        raise ConfigError("this cluster has no regions: docs/operate/regions.md shows how to define them")
    if name:
        nodes = topology.nodes_in_region(name)
        able = {node.shard for node in nodes if not (node.journal_only or node.joining)}
        if unable := [shard.id for shard in topology.shards if shard.id not in able]:
            raise ConfigError(
                f"shard {unable[0]} has no node with an engine in {name}: add one with "
                f"`azimuth replica add {unable[0]} --az {topology.regions.named(name).azs[0]}`"
            )
    return change_settings(launcher, lambda values: {PREFERRED_REGION: name})
