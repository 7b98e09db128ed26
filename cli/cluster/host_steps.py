"""The shell commands that an operator runs on the hosts to complete a change. They are written for
systemd."""

import sys
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path
from shlex import quote

import click

from azimuth.cluster.az.topology import NodeSpec
from azimuth.cluster.control.local.cluster_directory import HOSTS_NAME
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.plan_hosts import pack, pack_all
from azimuth.cluster.control.operations.systemd_unit import DATA, shared_directory
from azimuth.cluster.operations.node_status import NodeStatus
from azimuth.cluster.operations.platform import unit_name
from azimuth.cluster.runtime.settings.stores import store_checksum
from azimuth.cluster.system.config import ClusterConfig

# Shell commands to run as root. The systemd unit is enabled where it was copied.
# The service's user may only read /etc/azimuth, because systemd loads the units there as root.
SET_PERMISSIONS = "chown -R root:azimuth /etc/azimuth; chmod -R u=rwX,g=rX,o= /etc/azimuth"
PREPARE = f"useradd --system --user-group azimuth; {SET_PERMISSIONS}"
START = f"{PREPARE}; systemctl enable --now /etc/azimuth/azimuth*.service"
START_RESTORED = START.replace(PREPARE, f"{PREPARE}; chown -R azimuth {DATA}")


def print_how_to_start(launcher: Launcher, node: NodeSpec) -> None:
    """Collect the files for the host of the new `node`, and print the commands that start the node there."""
    packed = pack(launcher.config_path, node.host)
    start = f"{PREPARE}; systemctl enable --now /etc/azimuth/{unit_name(node.id)}"
    start = with_store(start, launcher.config)
    key = launcher.config.encryption
    needs = f" Its host needs the master key {key}." if key else ""
    print(  # not click.echo: the progress bar has replaced stderr, and would overwrite these lines
        f"{node.id} is to run on {node.host}.{needs} Without systemd, copy {packed} there, and start the "
        f"node in the copy with `azimuth node run --config cluster.toml --node {node.id}`. With systemd, "
        "type in another terminal:\n"
        f"    ssh root@{node.host} mkdir -p /etc/azimuth\n"
        f"    {_copy(packed)}\n"
        f"    ssh root@{node.host} {quote(start)}",
        file=sys.stderr,
        flush=True,
    )


def copy_steps(folders: Iterable[Path]) -> list[str]:
    """Return the commands that copy each of `folders` to the host after which it is named."""
    return [
        step
        for packed in folders
        for step in (_copy(packed), f"ssh root@{packed.name} {quote(SET_PERMISSIONS)}")
    ]


def with_store(start: str, config: ClusterConfig) -> str:
    """Extend the commands `start`, which begin with PREPARE, so that they create a missing store. The nodes
    cannot do that, because its parent directory is read-only for them."""
    store = shared_directory(config)
    return start.replace(PREPARE, f"{PREPARE}; {_create_store(store)}") if store else start


def _create_store(store: str) -> str:
    return f"[ -d {quote(store)} ] || install -d -o azimuth {quote(store)}"


def store_steps(launcher: Launcher, store: str, statuses: Iterable[NodeStatus]) -> list[str]:
    """Write a new `store` into the files of a cluster from `azimuth node plan`, and return the commands that
    let its nodes write there. Returns [] for any other cluster, and if the units need no change and
    no node in `statuses` was started with an earlier store."""
    if not (launcher.directory / HOSTS_NAME).is_dir():
        return []
    with launcher.locked():
        old = launcher.config
        launcher.change(new := replace(old, snapshots=replace(old.snapshots, store=store)))
        folders = pack_all(launcher.config_path)
    has_restarted = all(status.store_at_start in (None, store_checksum(store)) for status in statuses)
    if not shared_directory(new) or (shared_directory(new) == shared_directory(old) and has_restarted):
        return []
    steps, create = copy_steps(folders), _create_store(shared_directory(new))
    for node in new.topology.nodes:
        restart = f"{create}; systemctl daemon-reload; systemctl restart {unit_name(node.id)}"
        steps.append(f"ssh root@{node.host} {quote(restart)}")
        steps.append(f"azimuth status --wait --dir {quote(str(launcher.directory))}")
    return steps


def stop_steps(gone: Iterable[NodeSpec]) -> list[str]:
    """Return the commands that stop the nodes `gone` for good."""
    return [f"ssh root@{node.host} systemctl disable --now {unit_name(node.id)}" for node in gone]


def last_steps(launcher: Launcher, gone: Iterable[NodeSpec]) -> list[str]:
    """Return the commands that stop the removed nodes `gone`, and copy the new cluster.toml to all hosts."""
    described = quote(str(launcher.config_path))
    hosts = sorted({node.host for node in launcher.topology.nodes})
    return [*stop_steps(gone), *(f"scp {described} {_scp_target(host)}" for host in hosts)]


def print_last_steps(lines: Sequence[str]) -> None:
    if lines:
        click.echo("\n    ".join(["To apply this change on the hosts, run:", *lines]))


def _copy(packed: Path) -> str:
    return f"scp -r {quote(str(packed))}/* {_scp_target(packed.name)}"


def _scp_target(host: str) -> str:
    return quote(f"root@[{host}]:/etc/azimuth/" if ":" in host else f"root@{host}:/etc/azimuth/")
