"""`azimuth network`: the networks from which clients may connect."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import print_json, progress
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security.allowlist import checked_network, sorted_networks, without_network

Networks = tuple[str, ...]


@click.group("network")
def network_group() -> None:
    """Choose the networks from which clients may connect.

    Without a rule, every client that reaches a node may connect. Loopback is always allowed.
    The networks are stored in cluster.toml. Nodes apply changes within a second, and disconnect clients that
    are no longer allowed. With nodes on several hosts, copy the file to all of them.

    \b
    Examples:
        azimuth network allow 10.0.0.0/16
        azimuth network list
    """


def _change(directory: Path, change: Callable[[Networks], Networks], *, as_json: bool) -> None:
    launcher = Launcher(directory)
    _ = launcher.config  # raises if there is no cluster
    with progress("changing") as on_progress, launcher.locked(on_progress):
        allow = change(launcher.config.network_allow or ())
        launcher.change(replace(launcher.config, network_allow=allow))
    _show(allow, as_json=as_json)


def _show(allow: tuple[str, ...] | None, *, as_json: bool) -> None:
    if as_json:
        print_json({"allow": None if allow is None else list(allow)})
    elif allow is None:
        click.echo("no rule: every client that can reach a node may connect")
    else:
        click.echo("\n".join(("loopback", *allow)))


@network_group.command("allow")
@click.argument("networks", nargs=-1, required=True, metavar="NETWORK...")
@dir_option
@json_option
def network_allow(networks: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Allow connections from these networks, too. All networks without such a rule are refused.

    \b
    Examples:
        azimuth network allow 10.0.0.0/16 192.168.7.9
        azimuth network allow 0.0.0.0/0 ::/0     # all addresses
    """
    added = [checked_network(network) for network in networks]
    _change(directory, lambda allowed: sorted_networks([*allowed, *added]), as_json=as_json)


@network_group.command("deny")
@click.argument("networks", nargs=-1, required=True, metavar="NETWORK...")
@dir_option
@json_option
def network_deny(networks: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Stop allowing networks, or parts of them. If none is left, only loopback may connect.

    \b
    Examples:
        azimuth network deny 10.0.0.0/16
    """

    def without(allowed: Networks) -> Networks:
        left = allowed
        for network in map(checked_network, networks):
            if without_network(allowed, network) == allowed:
                raise ConfigError(
                    f"{network} is not among the allowed networks ({', '.join(allowed) or 'none'})"
                )
            left = without_network(left, network)
        return left

    _change(directory, without, as_json=as_json)


@network_group.command("list")
@dir_option
@json_option
def network_list(directory: Path, as_json: bool) -> None:
    """Show the networks from which clients may connect.

    \b
    Examples:
        azimuth network list --json
    """
    _show(Launcher(directory).config.network_allow, as_json=as_json)
