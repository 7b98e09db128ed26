"""Maps the API's `KmsKeyId`, with which clients request encryption, to local key files.

Each key id has its own key file, named after the id. So cluster.toml and snapshot manifests need to store
only the key provider, from which the id can be recovered. A key file outlives its clusters, because their
snapshots need it.
"""

from collections.abc import Collection
from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from azimuth.cluster.control.local.up import check_provider
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.system.security.master_keys import default_path

FILE_NAME_CHARS_MAX: Final = 250
_PREFIX: Final = "kms-"


def provider_for_key(key_id: str, used: Collection[str] = ()) -> str:
    """Return the local master key file that stands in for an AWS KMS key id, as `file:PATH`. Creates the file
    unless it is among the providers that are `used`. Raises ConfigError."""
    path = default_path(_PREFIX + quote(key_id, safe=""))
    if len(path.name) > FILE_NAME_CHARS_MAX:
        raise ConfigError(f"KmsKeyId: {key_id[:80]!r}… is too long.")
    provider = f"file:{path}"
    check_provider(provider, used)
    return provider


def key_of(provider: str) -> str | None:
    """Return the AWS KMS key id of the master key that `provider` names.

    `provider` may be `kms:KEY`, or a local key file that emulates a KMS key. Returns None for any other
    provider.
    """
    kind, _, rest = provider.partition(":")
    if kind == "kms":
        return rest
    name = Path(rest).stem
    return unquote(name.removeprefix(_PREFIX)) if kind == "file" and name.startswith(_PREFIX) else None
