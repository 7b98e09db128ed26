"""`azimuth network`: the networks from which clients may connect."""

from ipaddress import ip_interface, ip_network
from pathlib import Path

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import progress
from azimuth.cli.settings import show_change, show_settings
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.operations.settings import Edit, Settings, read_settings
from azimuth.cluster.runtime.settings.schema import NETWORK_ALLOW
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.system.security.allowlist import checked_network, sorted_networks, without_network


@click.group("network")
def network_group() -> None:
    """Choose the networks from which clients may connect.

    Without a rule, every client that reaches a node may connect. Loopback is always allowed.
    The rules are stored in the cluster's replicated log. A change returns when the nodes have applied it and
    have disconnected the clients that are no longer allowed. Exit code 3 means that some nodes have not; they
    are named.

    The rules do not apply to these commands, so a wrong rule can always be corrected.

    \b
    Examples:
        azimuth network allow 10.0.0.0/16
        azimuth network list
    """


def _change(directory: Path, edit: Edit, *, as_json: bool) -> None:
    with progress("waiting for the nodes"):
        settings = change_settings(Launcher(directory), edit)
    show_change(settings, *_described(settings), as_json=as_json)


def _parse_networks(texts: tuple[str, ...]) -> list[str]:
    """Return the networks in canonical form, and warn about each that has address bits beyond its prefix.
    Raises ConfigError if one is invalid."""
    networks = [checked_network(text) for text in texts]
    for text, network in zip(texts, networks, strict=True):
        if int(ip_interface(text.strip())) != int(ip_network(network).network_address):
            hint = "for a single address, omit the prefix length"
            click.echo(f"azimuth: {text.strip()} means the whole network {network}; {hint}", err=True)
    return networks


def _allowed(values: Values) -> tuple[str, ...]:
    return tuple(values.get(NETWORK_ALLOW, "").split())


def _described(settings: Settings) -> tuple[dict[str, object], str]:
    """Return the network rules as JSON fields and as text."""
    if NETWORK_ALLOW not in settings.values:
        return {"allow": None}, "no rule: every client that can reach a node may connect"
    allow = _allowed(settings.values)
    return {"allow": list(allow)}, "\n".join(("loopback", *allow))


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
    added = _parse_networks(networks)

    def with_added(values: Values) -> Changes:
        return {NETWORK_ALLOW: " ".join(sorted_networks([*_allowed(values), *added]))}

    _change(directory, with_added, as_json=as_json)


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

    denied = _parse_networks(networks)

    def without(values: Values) -> Changes:
        left = allowed = _allowed(values)
        for network in denied:
            if without_network(allowed, network) == allowed:
                raise ConfigError(
                    f"{network} is not among the allowed networks ({', '.join(allowed) or 'none'})"
                )
            left = without_network(left, network)
        return {NETWORK_ALLOW: " ".join(left)}

    _change(directory, without, as_json=as_json)


@network_group.command("reset")
@dir_option
@json_option
def network_reset(directory: Path, as_json: bool) -> None:
    """Remove all rules, so that every client that reaches a node may connect.

    \b
    Examples:
        azimuth network reset
    """
    _change(directory, lambda values: {NETWORK_ALLOW: None}, as_json=as_json)


@network_group.command("list")
@dir_option
@json_option
def network_list(directory: Path, as_json: bool) -> None:
    """Show the networks from which clients may connect.

    \b
    Examples:
        azimuth network list --json
    """
    settings = read_settings(Launcher(directory), NETWORK_ALLOW)
    show_settings(settings, *_described(settings), as_json=as_json)
