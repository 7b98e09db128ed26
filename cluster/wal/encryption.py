"""Encryption of what lies on a disk: blocks of bytes, each bound to its file and to its place there. Pure.

Every file has a key of its own, which stands at its head, wrapped (RFC 3394) by the `FileKeys` of the party
that owns the file: a node, or a user snapshot. That key is on the disk too, wrapped by a master key that is
not (cluster/runtime/security/master_keys.py).

    sealed block = salt 8 | ciphertext, as long as the block | tag 16        AES-256-GCM

The nonce is the block's place in its file and the salt. The place alone would not do: what was torn by a
power cut is written anew at the same place, and GCM must not see a nonce twice. A block that was moved,
changed, or taken from another file does not open.
"""

from collections.abc import Callable
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

KEY_BYTES: Final = 32
WRAPPED_BYTES: Final = KEY_BYTES + 8
_SALT_BYTES: Final = 8
_PLACE_BYTES: Final = 4
_TAG_BYTES: Final = 16
ENCRYPTION_OVERHEAD_BYTES: Final = _SALT_BYTES + _TAG_BYTES  # that a sealed block is longer


def with_room(block: bytes) -> bytes:
    return bytes(_SALT_BYTES) + block + bytes(_TAG_BYTES)


def without_room(block: bytes) -> bytes:
    """Of a block that has room for a seal around it."""
    return block[_SALT_BYTES:-_TAG_BYTES]


class Altered(Exception):
    """Not what was sealed with this key for this place."""


class Cipher:
    """With the key of one file. `chance` gives so many random bytes."""

    def __init__(self, key: bytes, chance: Callable[[int], bytes]) -> None:
        self.key = key
        self._cipher = AESGCM(key)
        self._chance = chance

    def seal(self, place: int, data: bytes, context: bytes = b"") -> bytes:
        """`context` is not in the result, and must be the same to open it."""
        salt = self._chance(_SALT_BYTES)
        return salt + self._cipher.encrypt(place.to_bytes(_PLACE_BYTES, "little") + salt, data, context)

    def open(self, place: int, block: bytes, context: bytes = b"") -> bytes:
        """Raises Altered."""
        salt = block[:_SALT_BYTES]
        nonce = place.to_bytes(_PLACE_BYTES, "little") + salt
        try:
            return self._cipher.decrypt(nonce, memoryview(block)[_SALT_BYTES:], context)
        except (InvalidTag, ValueError):
            raise Altered from None


class FileKeys:
    """Makes and opens the keys of files."""

    def __init__(self, key: bytes, chance: Callable[[int], bytes]) -> None:
        assert len(key) == KEY_BYTES
        self._key = key
        self._chance = chance

    def make(self) -> tuple[Cipher, bytes]:
        """For a new file, and what has to stand at its head."""
        key = self._chance(KEY_BYTES)
        return Cipher(key, self._chance), aes_key_wrap(self._key, key)

    def open(self, wrapped: bytes) -> Cipher:
        """Raises Altered, also if it is the key of another owner's file."""
        try:
            return Cipher(aes_key_unwrap(self._key, wrapped), self._chance)
        except (InvalidUnwrap, ValueError):
            raise Altered from None
