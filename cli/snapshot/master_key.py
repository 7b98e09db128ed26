"""The master key of an encrypted snapshot or log archive: where commands look for it, and their messages."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from azimuth.cli.snapshot.stores import key_provider
from azimuth.cluster.backups.commands.data_files import MasterKeyUnavailable
from azimuth.cluster.control.local.up import provider_for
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
