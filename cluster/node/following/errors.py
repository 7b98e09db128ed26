"""The errors of following, and how their messages name a command."""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.errors import AzimuthError

_KEYS_SHOWN: Final = 5
_KEY_BYTES_SHOWN: Final = 100


class CannotFollow(AzimuthError):
    """Something in a source's data or stream cannot be applied, so the migration must stop."""


def describe(name: bytes, keys: Sequence[bytes]) -> str:
    """Return a command's name and keys for a message. Values are left out, because they may be secret."""
    shown = [repr(key[:_KEY_BYTES_SHOWN])[1:] for key in keys[:_KEYS_SHOWN]]
    if len(keys) > _KEYS_SHOWN:
        shown.append(f"and {len(keys) - _KEYS_SHOWN} more keys")
    return " ".join([repr(name[:_KEY_BYTES_SHOWN].upper())[2:-1], *shown])
