"""The output that all commands for cluster-wide settings share: which nodes have them in effect."""

from collections.abc import Mapping
from typing import Final

import click

from azimuth.cli.output import print_json
from azimuth.cluster.front.commands.parameters import without_effect
from azimuth.cluster.operations.settings import NOT_IN_ASYNC, Settings
from azimuth.cluster.system.config import ClusterConfig

EXIT_PENDING: Final = 3  # a change is stored, but the nodes have not confirmed that its goal is reached


def show_settings(settings: Settings, fields: Mapping[str, object], text: str, *, as_json: bool) -> None:
    """Print `fields` as JSON, or else `text`. Nodes that lack the settings are named on standard error."""
    if as_json:
        nodes = {"applied": settings.applied, "pending": settings.pending, "stopped": settings.is_stopped}
        print_json({**fields, **nodes})
    elif text:
        click.echo(text)
    if settings.is_stopped:
        click.echo("azimuth: the cluster is stopped; its nodes apply this when they start", err=True)
        return
    for reason in dict.fromkeys(settings.pending.values()):
        names = ", ".join(node for node, why in settings.pending.items() if why == reason)
        click.echo(f"azimuth: not confirmed by {names}: {reason}", err=True)


def warn_about_settings_without_effect(config: ClusterConfig) -> None:
    """Print a warning on standard error for each setting in cluster.toml that the nodes do not apply."""
    if config.durability == "async" and (config.engine_parameters or config.network_allow is not None):
        click.echo(f"azimuth: cluster.toml: {NOT_IN_ASYNC}", err=True)
    for name, reason in without_effect(config.engine_parameters).items():
        click.echo(f"azimuth: cluster.toml: {name} has no effect: {reason}", err=True)


def show_change(settings: Settings, fields: Mapping[str, object], text: str, *, as_json: bool) -> None:
    """Print the result of a change like `show_settings`, and exit with EXIT_PENDING if a node of a running
    cluster has not applied it."""
    show_settings(settings, fields, text, as_json=as_json)
    if settings.pending and not settings.is_stopped:
        click.echo(
            "azimuth: the change is stored; a node that is down or cut off applies it when it is back",
            err=True,
        )
        raise click.exceptions.Exit(EXIT_PENDING)
