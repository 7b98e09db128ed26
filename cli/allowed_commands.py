"""`azimuth commands`: allows Redis commands that this version does not know."""

from pathlib import Path

import click

from azimuth.cli.options import dir_option, json_option
from azimuth.cli.output import progress
from azimuth.cli.settings import show_change, show_settings
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.settings import change_settings
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.node.setting_names import ALLOWED_COMMANDS
from azimuth.cluster.operations.settings import Edit, Settings, read_settings
from azimuth.cluster.shard.settings import Changes, Values
from azimuth.cluster.system.allowed_commands import allowed_commands, command_name


@click.group("commands")
def commands_group() -> None:
    """Allow Redis commands that a newer engine or an unknown module adds.

    Azimuth refuses a command that it does not know, because it has not been checked to give all replicas the
    same data. After allowing a write, use it and run `azimuth check`. Commands that Azimuth knows and
    refuses, such as DEBUG or TOPK.ADD, cannot be allowed.

    The list is stored in the cluster's replicated log. A change returns when the nodes have applied it. Exit
    code 3 means that some nodes have not; they are named.

    \b
    Examples:
        azimuth commands allow VADD VSIM VREM
        azimuth commands list
    """


def _allowed(values: Values) -> list[str]:
    return values.get(ALLOWED_COMMANDS, "").split()


def _described(settings: Settings) -> tuple[dict[str, object], str]:
    """Return the allowed commands as JSON fields and as text."""
    names = _allowed(settings.values)
    return {"allow": names}, "\n".join(names).upper() or "no command is allowed by name"


def _change(directory: Path, edit: Edit, *, as_json: bool) -> None:
    with progress("waiting for the nodes"):
        settings = change_settings(Launcher(directory), edit)
    show_change(settings, *_described(settings), as_json=as_json)


@commands_group.command("allow")
@click.argument("names", nargs=-1, required=True, metavar="COMMAND...")
@dir_option
@json_option
def commands_allow(names: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Allow these commands, in any letter case. First make sure that the engine of every node has them.

    \b
    Examples:
        azimuth commands allow TS.ADD TS.RANGE
        azimuth commands allow 'XINFO|NEWTHING'     # a subcommand
    """
    added = allowed_commands(names)

    def with_added(values: Values) -> Changes:
        return {ALLOWED_COMMANDS: " ".join(allowed_commands([*_allowed(values), *added]))}

    _change(directory, with_added, as_json=as_json)


@commands_group.command("deny")
@click.argument("names", nargs=-1, required=True, metavar="COMMAND...")
@dir_option
@json_option
def commands_deny(names: tuple[str, ...], directory: Path, as_json: bool) -> None:
    """Stop allowing these commands. The data that they wrote stay.

    \b
    Examples:
        azimuth commands deny VADD
    """
    denied = set(map(command_name, names))

    def without(values: Values) -> Changes:
        allowed = _allowed(values)
        if missing := sorted(denied.difference(allowed)):
            raise ConfigError(
                f"{missing[0].upper()} is not allowed by name ({', '.join(allowed).upper() or 'none is'}); "
                "to forbid another command, change the users' rules with `azimuth user update`"
            )
        return {ALLOWED_COMMANDS: " ".join(name for name in allowed if name not in denied) or None}

    _change(directory, without, as_json=as_json)


@commands_group.command("list")
@dir_option
@json_option
def commands_list(directory: Path, as_json: bool) -> None:
    """Show the commands that are allowed by name.

    \b
    Examples:
        azimuth commands list --json
    """
    settings = read_settings(Launcher(directory), ALLOWED_COMMANDS)
    show_settings(settings, *_described(settings), as_json=as_json)
