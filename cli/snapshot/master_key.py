"""The master key of an encrypted snapshot or log archive: where commands look for it, and their messages."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import click

from azimuth.cli.snapshot.stores import key_provider
from azimuth.cluster.backups.commands.data_files import MasterKeyUnavailable
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import UpOptions, provider_for
from azimuth.cluster.system.config import NEW_KEY_FILE


def key_providers(named: str | None, *directories: Path) -> list[str]:
    """Return the key provider that an option has `named`, and those of the clusters in `directories`."""
    given = "" if named in (None, NEW_KEY_FILE) else provider_for(str(named), "")
    return list(filter(None, [given, *map(key_provider, directories)]))


@contextmanager
def suggesting_key_option(option: str, *, needs_new_directory: bool = False) -> Iterator[None]:
    """Add to the error about an unavailable master key that `option` names the key."""
    try:
        yield
    except MasterKeyUnavailable as error:
        where = ", and restore into a new --dir" if needs_new_directory else ""
        raise MasterKeyUnavailable(
            f"{error}; name its master key with {option}, as in {option} file:PATH{where}"
        ) from None


def warn_if_target_is_unencrypted(what: str, target: Launcher, options: UpOptions | None) -> None:
    """Warn if the encrypted backup `what` is restored into an unencrypted cluster. `options` describe a new
    cluster, and are None for an existing one."""
    if not (options.encrypt if options else target.config.encryption):
        click.echo(
            f"azimuth: warning: {what} is encrypted, but the restored cluster is not. A new cluster needs "
            "--encrypt for that, and --tls for TLS. Users are not restored",
            err=True,
        )
