"""`KmsKeyId`: with it the API's clients ask for encryption, and name a key of KMS.

Here each such name stands for a key file of its own, called after it. So the key provider is all that a
cluster's description and a snapshot's manifest have to hold, and tells the name again. A file outlives the
clusters: their snapshots need it.
"""

from pathlib import Path
from typing import Final
from urllib.parse import quote, unquote

from azimuth.cluster.control.local.up import check_provider
from azimuth.cluster.errors import ConfigError
from azimuth.cluster.runtime.security.master_keys import default_path

FILE_NAME_CHARS_MAX: Final = 250
_PREFIX: Final = "kms-"


def provider_for_key(key_id: str) -> str:
    """As cluster.toml has it; its file is there when this returns. Raises ConfigError."""
    path = default_path(_PREFIX + quote(key_id, safe=""))
    if len(path.name) > FILE_NAME_CHARS_MAX:
        raise ConfigError(f"KmsKeyId: {key_id[:80]!r}… is too long.")
    provider = f"file:{path}"
    check_provider(provider)
    return provider


def key_of(provider: str) -> str | None:
    """None if no key was named."""
    kind, _, rest = provider.partition(":")
    if kind == "kms":
        return rest
    name = Path(rest).stem
    return unquote(name.removeprefix(_PREFIX)) if kind == "file" and name.startswith(_PREFIX) else None
