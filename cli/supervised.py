"""Makes the commands that contact nodes (`Support.WORKS` in policies.py) work with any copy of cluster.toml,
such as those on supervised hosts. The rules are in cluster/control/local/layout_refresh.py."""

from contextlib import AbstractContextManager
from functools import wraps
from pathlib import Path
from typing import Any

import click

from azimuth.cli.policies import POLICIES
from azimuth.cluster.control.local.layout_refresh import using_real_cluster
from azimuth.cluster.system.config import NEW_KEY_FILE


def with_current_layout(name: str, callback: Any) -> Any:
    """Wrap the callback of the command `name`, so that it uses the cluster's current layout."""

    @wraps(callback)
    def call(*args: Any, **options: Any) -> Any:
        if options.get("config") is not None:  # `certs --config` is about that file, perhaps before any start
            return callback(*args, **options)
        names_key = name == "keys rotate" and options["to"] not in (None, NEW_KEY_FILE)
        with current_layout(name, options["directory"], names_key=names_key):
            return callback(*args, **options)

    return call


def current_layout(command: str, directory: Path, *, names_key: bool = False) -> AbstractContextManager[None]:
    """Return the context in which `command` acts on the real cluster, as its policy requires. `names_key`
    means that an option replaces the master key in cluster.toml."""
    policy = POLICIES[command]
    return using_real_cluster(
        command,
        directory,
        lambda warning: click.echo(f"azimuth: {warning}", err=True),
        # A salvage only reads the nodes, and must work after a new cluster has taken their addresses.
        is_read_only=not policy.is_audited or command == "snapshot salvage",
        uses_master_key=policy.uses_master_key and not names_key,
    )
