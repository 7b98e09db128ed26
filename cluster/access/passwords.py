"""The rule for users' passwords. Only their hashes are sent to the nodes."""

import hashlib
from collections.abc import Sequence

from azimuth.cluster.errors import ConfigError

PASSWORD_CHARS = (16, 128)  # MemoryDB's limits


def hash_passwords(passwords: Sequence[str]) -> list[str]:
    """Return the SHA-256 of each password. Raises ConfigError if there is none, or if one is too short or too
    long."""
    low, high = PASSWORD_CHARS
    if not passwords or not all(low <= len(password) <= high for password in passwords):
        raise ConfigError(f"a password has {low} to {high} characters")
    return [hashlib.sha256(password.encode()).hexdigest() for password in passwords]
