"""Wraps commands so that each run is written to the audit log (cluster/control/audit.py).

Every command is audited unless it is listed in CHANGE_NOTHING.
"""

from collections.abc import Iterator
from functools import wraps
from pathlib import Path
from typing import Any, Final

import click
from click.core import ParameterSource

from azimuth.cli.options import DEFAULT_DIRECTORY
from azimuth.cluster.control.audit import act
from azimuth.cluster.runtime.logs.audit import without_secrets

# Full names of commands or of whole groups. `node run` is listed because it is a node, not an administrator.
CHANGE_NOTHING: Final = frozenset(
    {"bench", "chaos", "check", "compile", "cost", "demo", "events", "example", "logs", "metrics", "node run"}
    | {
        "scenario",
        "serve",
        "sim",
        "status",
        "acl list",
        "iam key list",
        "keys status",
        "commands list",
        "network list",
        "parameters list",
        "replication status",
    }
    | {"slots list", "user list", "snapshot describe", "snapshot list", "snapshot verify"}
)


def leaves(name: str, command: click.Command) -> Iterator[tuple[str, click.Command]]:
    if isinstance(command, click.Group):
        for word, part in command.commands.items():
            yield from leaves(f"{name} {word}".strip(), part)
    else:
        yield name, command


def is_audited(full_name: str) -> bool:
    words = full_name.split()
    return not {" ".join(words[:count]) for count in range(1, len(words) + 1)} & CHANGE_NOTHING


def audit_commands(name: str, command: click.Command) -> None:
    for full_name, leaf in leaves(name, command):
        if is_audited(full_name) and leaf.callback is not None:
            leaf.callback = _audited(full_name, leaf.callback)


def _audited(full_name: str, callback: Any) -> Any:
    @wraps(callback)
    def call(*args: Any, **options: Any) -> Any:
        context = click.get_current_context()
        directory = options.get("directory") or DEFAULT_DIRECTORY
        if options.get("config") is not None:
            directory = Path(options["config"]).parent
        with act(Path(directory), full_name, _given(context)):
            return callback(*args, **options)

    return call


def _given(context: click.Context) -> dict[str, object]:
    """Return the options given on the command line, without secrets. A password file appears only by name."""
    return {
        name: _text(value)
        for name, value in context.params.items()
        if context.get_parameter_source(name) is ParameterSource.COMMANDLINE
        and name not in ("directory", "as_json")
    }


def _text(value: object) -> object:
    if isinstance(value, (bool, int, float)):
        return value
    if isinstance(value, tuple):
        return [_text(each) for each in value]
    if hasattr(value, "name") and not isinstance(value, Path):
        return value.name
    return without_secrets(str(value))
