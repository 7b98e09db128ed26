"""Gives the cluster of a live run the users, certificates and limits that its scenario asks for."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.az.topology import NodeSpec, Topology
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.scenario.workloads.base import Setup
from azimuth.cluster.scenario.workloads.users import ACCESS, WRITER
from azimuth.cluster.system.config import TLS_NAME, ClusterConfig

# Commands then time out before most faults end, so nodes recover in the middle of pipelines.
SHORT_WAIT_MS = 100
PROGRAM_USER = "app"  # has the access string that a user gives for a program or for tests


def configured(config: ClusterConfig, setup: Setup, directory: Path) -> ClusterConfig:
    """Return a copy of `config` with a test scenario's `setup` options applied.

    The options are TLS, engine modules, the limit on command size, and whether clients see the cluster as a
    standalone Redis server. `directory` is the cluster's directory, which holds the TLS certificates.
    """
    limits = config.limits
    if setup.command_bytes_max:
        limits = replace(limits, command_bytes_max=setup.command_bytes_max, unavailable_wait_ms=SHORT_WAIT_MS)
    # An absolute path, because each node may get its own copy of cluster.toml in another directory.
    tls = str((directory / TLS_NAME).absolute()) if setup.tls else ""
    return replace(config, plain=setup.plain, tls=tls, limits=limits, modules=setup.modules)


def with_announced_ports(topology: Topology, port_of: Callable[[NodeSpec], int]) -> Topology:
    """Return a copy of `topology` in which each node announces `port_of(node)`. That includes journal-only
    nodes, because a new node derives its ports from those of any other."""

    def announcing(node: NodeSpec) -> NodeSpec:
        return replace(node, announce_port=port_of(node))

    shards = tuple(replace(shard, nodes=tuple(map(announcing, shard.nodes))) for shard in topology.shards)
    return replace(topology, shards=shards)


def create_users(launcher: Launcher) -> None:
    """Create the ACL users that test clients log in as, and wait until the nodes know them. Raises
    ConfigError on failure."""
    for user in ACCESS.users.values():
        fields = {"name": user.name, "rules": user.access, "passwords": list(user.passwords)}
        change_access(launcher, "user create", fields)


def create_program_user(launcher: Launcher, access: str) -> None:
    """Create PROGRAM_USER with the access string `access`, and with the password of the other test users.
    Raises ConfigError if the engine refuses the rules."""
    fields = {"name": PROGRAM_USER, "rules": access, "passwords": list(ACCESS.users[WRITER].passwords)}
    change_access(launcher, "user create", fields)
