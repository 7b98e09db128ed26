"""Wraps commands so that each run is written to the audit log (cluster/control/audit.py).

Every command is audited unless its row in policies.py says that it changes nothing.
"""

from functools import wraps
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from azimuth.cli.options import DEFAULT_DIRECTORY
from azimuth.cluster.control.audit import act
from azimuth.cluster.runtime.logs.audit import without_secrets


def audited(full_name: str, callback: Any) -> Any:
    """Wrap a command's callback, so that each run is written to the audit log."""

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
