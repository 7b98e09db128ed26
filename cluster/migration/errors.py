"""The errors of following, and how their messages name a command."""

from collections.abc import Sequence
from typing import Final

from azimuth.cluster.errors import AzimuthError

_KEYS_SHOWN: Final = 5
_KEY_BYTES_SHOWN: Final = 100
# Options of Redis 8 that may have no equivalent. Other arguments are not shown, as they may be values.
_NEWER_OPTIONS: Final = {
    b"BITOP": (b"DIFF", b"DIFF1", b"ANDOR", b"ONE"),
    b"ZUNIONSTORE": (b"COUNT",),
    b"ZINTERSTORE": (b"COUNT",),
}


class CannotFollow(AzimuthError):
    """Something in a source's data or stream cannot be applied, so the migration must stop."""


def describe(name: bytes, keys: Sequence[bytes]) -> str:
    """Return a command's name and keys for a message. Values are left out, because they may be secret."""
    shown = [repr(key[:_KEY_BYTES_SHOWN])[1:] for key in keys[:_KEYS_SHOWN]]
    if len(keys) > _KEYS_SHOWN:
        shown.append(f"and {len(keys) - _KEYS_SHOWN} more keys")
    return " ".join([repr(name[:_KEY_BYTES_SHOWN].upper())[2:-1], *shown])


def name_newer_option(words: Sequence[bytes]) -> str:
    """Return the end of a message about the rejected command `words`. It names an option that the engine may
    lack, and is empty if the command has none."""
    options = _NEWER_OPTIONS.get(words[0].upper(), ())
    found = next((word.upper() for word in words[1:] if word.upper() in options), None)
    return f" (Valkey may lack the option {found.decode()} of Redis 8)" if found else ""
