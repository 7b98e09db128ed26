"""`azimuth keys`: encryption at rest."""

import os
import shlex
from collections import Counter
from pathlib import Path

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import print_json, progress
from azimuth.cli.settings import EXIT_PENDING
from azimuth.cluster.archive.layout import ARCHIVE_PREFIX
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.operations.keys import (
    NOT_ENCRYPTED,
    KeyReport,
    check_keys,
    enable,
    enable_on_hosts,
    find_unencrypted,
    rotate,
)
from azimuth.cluster.errors import counted
from azimuth.cluster.operations.topology_refresh import check_no_node_was_added
from azimuth.cluster.system.config import NEW_KEY_FILE
from azimuth.cluster.types import NodeId

stores_option = click.option(
    "--store",
    "stores",
    multiple=True,
    default=lambda: list(filter(None, [os.environ.get("AZIMUTH_STORE")])),
    help="Another store with snapshots of this cluster, besides those that it remembers. May be repeated.",
)


@click.group("keys")
def keys_group() -> None:
    """Encrypt the data on disk, and rotate the master key.

    Every file has a key of its own. The keys of a node's files are wrapped by a master key, which is not on
    the cluster's disks: in a key file, a KMS, or behind a command. Without it no node starts, and no snapshot
    can be read: keep a copy of a key file.

    \b
    Examples:
        azimuth up --encrypt
        azimuth keys status
        azimuth keys rotate
    """


@keys_group.command("status")
@stores_option
@dir_option
@json_option
def keys_status(stores: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Show where the master key is kept, and check that it opens every node and snapshot.

    The exit code is 1 if one of them cannot get the key, still needs an older key, or cannot be checked, and
    if the cluster has a key but a node is not encrypted yet.

    \b
    Examples:
        azimuth keys status
    """
    launcher = Launcher(directory)
    _show(launcher, check_keys(launcher, stores), as_json=as_json)


@keys_group.command("rotate")
@click.option("--to", metavar="KEY", help="Another provider: file:PATH, kms:KEY or command:PROGRAM.")
@stores_option
@click.option("--all-snapshots", is_flag=True, help="Include snapshots that other clusters have made.")
@click.option(
    "--revoke",
    is_flag=True,
    help="Let only the new key open the backups, even if a copy of the cluster uses their store.",
)
@dir_option
@json_option
def keys_rotate(
    to: str | None, stores: tuple[str, ...], all_snapshots: bool, revoke: bool, directory: Path, as_json: bool
) -> None:
    """Wrap the keys of all nodes and snapshots with a new master key, while the nodes run.

    Keep the old key until the exit code is 0. If a node was down, run the command again when it is back;
    --to with the present provider does so without making yet another key.
    Copies of snapshots in stores that the cluster has not used and you do not name still need the old key.

    \b
    Examples:
        azimuth keys rotate
        azimuth keys rotate --to kms:alias/azimuth
    """
    launcher = Launcher(directory)
    with progress("rotating") as on_progress:
        found = rotate(launcher, to, on_progress, stores, all_snapshots=all_snapshots, revoke=revoke)
    if not as_json:
        nodes = sum(bool(each.provider) and not each.trouble for each in found.nodes)
        done = [each for each in found.snapshots if not each.trouble and not each.other_cluster]
        kinds = Counter(_kind_of(each.name) for each in done)
        also = "".join(f" and {counted(count, kind)}" for kind, count in kinds.items())
        click.echo(f"wrapped the keys of {counted(nodes, 'node')}{also} again")
    _show(launcher, found, as_json=as_json)


@keys_group.command("enable")
@click.option(
    "--key",
    default=NEW_KEY_FILE,
    help="file:PATH, kms:KEY or command:PROGRAM.  [default: a new file in ~/.config/azimuth]",
)
@dir_option
@json_option
def keys_enable(key: str, directory: Path, as_json: bool) -> None:
    """Encrypt a running cluster: the nodes restart one at a time, while clients work.

    Where supervisors run the nodes, it prints what to copy to which host before you restart them, and exits
    with 3. Run it again afterwards: it exits with 0 once all nodes report that they are encrypted.

    Snapshots that were made before stay as they are. Delete them when you no longer need them.

    \b
    Examples:
        azimuth keys enable
        azimuth keys enable --key kms:alias/azimuth
    """
    launcher = Launcher(directory)
    if launcher.supervised():
        with progress("describing") as on_progress:
            packed = enable_on_hosts(launcher, key, on_progress)
        if pending := find_unencrypted(launcher):
            _print_remaining_steps(launcher, packed, pending, as_json=as_json)
            raise click.exceptions.Exit(EXIT_PENDING)
        check_no_node_was_added(launcher, launcher.node_ids())
        restarted = []
    else:
        with progress("encrypting") as on_progress:
            restarted = enable(launcher, key, on_progress).restarted
    if as_json:
        print_json({"key": launcher.config.encryption, "restarted": restarted, "pending": []})
    elif restarted:
        click.echo(f"encrypted {counted(len(restarted), 'node')} with {launcher.config.encryption}")
    else:
        click.echo(f"every node is encrypted with {launcher.config.encryption}")


def _print_remaining_steps(
    launcher: Launcher, packed: list[Path], pending: list[NodeId], *, as_json: bool
) -> None:
    provider = launcher.config.encryption
    click.echo(f"azimuth: not known to be encrypted yet: {', '.join(pending)}", err=True)
    if as_json:
        copies = {path.name: str(path) for path in packed}
        print_json({"key": provider, "restarted": [], "pending": pending, "copy": copies})
        return
    for path in packed:
        click.echo(f"copy {path}/* to /etc/azimuth on {path.name}")
    if provider.startswith("file:"):
        click.echo(f"copy {provider.removeprefix('file:')} to the same place on every host")
    click.echo(
        "then restart one node after the other, the replicas first: `azimuth status --wait` says when the"
    )
    click.echo("next one may go, and `azimuth keys status` which are encrypted")


def _show(launcher: Launcher, found: KeyReport, *, as_json: bool) -> None:
    """Print the encryption key state of all nodes and snapshots.

    Exits with code 1 if a node or snapshot of this cluster may still need an older master key.
    """
    provider = launcher.config.encryption
    if as_json:
        nodes = [{"node": each.node, "key": each.provider, "trouble": each.trouble} for each in found.nodes]
        snapshots = [
            {
                "store": each.store,
                "name": each.name,
                "key": each.provider,
                "trouble": each.trouble,
                "other_cluster": each.other_cluster,
                "has_old_keys": each.has_old_keys,
            }
            for each in found.snapshots
        ]
        print_json({"key": provider, "nodes": nodes, "snapshots": snapshots, "complete": found.is_complete})
    else:
        click.echo(f"master key: {provider or 'none, files are not encrypted'}")
        for node in found.nodes:
            click.echo(f"{node.node}: {node.trouble or ('encrypted' if node.provider else 'not encrypted')}")
        for each in found.snapshots:
            what = (
                f"{_kind_of(each.name)} {each.name} in {each.store}" if each.name else f"store {each.store}"
            )
            whose = " (of another cluster)" if each.other_cluster else ""
            click.echo(f"{what}{whose}: {each.trouble or 'encrypted'}")
        if count := sum(each.has_old_keys and not each.other_cluster for each in found.snapshots):
            click.echo(
                f"other master keys still open {counted(count, 'backup')}, because a copy of this cluster "
                "has used their store. If a key has leaked, run: azimuth keys rotate --revoke"
            )
        if any(NOT_ENCRYPTED in each.trouble for each in found.nodes):
            click.echo(
                f"some nodes still write clear text. Run: azimuth keys enable --key {shlex.quote(provider)}"
            )
        elif provider and not found.is_complete:
            click.echo(
                "not verified, so do not delete an older master key. Fix the causes above. Where an older "
                f"key is still needed, run: azimuth keys rotate --to {shlex.quote(provider)}"
            )
    if not found.is_complete:
        raise click.exceptions.Exit(1)


def _kind_of(name: str) -> str:
    return "log archive" if name.startswith(ARCHIVE_PREFIX) else "snapshot"
