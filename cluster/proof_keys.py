"""The keys that the console's proof and `azimuth demo --dir` write into a user's cluster.

Every write to such a key also sets its expiry, atomically, so none remains after its writer is killed. User
snapshots omit them (backups/commands/excluded_keys.py).

A user's key must never be mistaken for one. So a prefix is not enough: the name also ends with a checksum of
the rest of the name, which a key that a user names or derives from a proof key does not have.
"""

import hashlib
from typing import Final

PREFIX: Final = "azimuth-proof-"
TTL_S: Final = 900
# For this long after a write, its key has certainly not expired. The rest of TTL_S allows for clock skew.
VERIFIABLE_S: Final = 600
_CHECKSUM_CHARS: Final = 16


def with_checksum(name: str) -> str:
    """Return the proof key for `name`, which must start with PREFIX."""
    assert name.startswith(PREFIX)
    return name + _suffix(name.encode()).decode()


def is_proof_key(key: bytes) -> bool:
    """Return whether `key` is a name that `with_checksum` returns."""
    return key.startswith(PREFIX.encode()) and key.endswith(_suffix(key[: -1 - _CHECKSUM_CHARS]))


def _suffix(name: bytes) -> bytes:
    return b":" + hashlib.sha256(name).hexdigest()[:_CHECKSUM_CHARS].encode()
