"""Encryption at rest for blocks of bytes, each bound to its file and its position in that file. Pure.

Every file has its own key, stored in its header and wrapped (RFC 3394) by the `FileKeys` of the file's owner:
a node or a user snapshot. The owner's key is also on disk, wrapped by a master key that is stored elsewhere
(cluster/runtime/security/master_keys.py).

    encrypted block = salt 8 | ciphertext, as long as the block | tag 16        AES-256-GCM

The nonce is the block's position plus the salt. The position alone is not enough: a write torn by a power cut
is repeated at the same position, and GCM must never reuse a nonce. Decryption fails for a block that was
moved, changed or taken from another file.
"""

from collections.abc import Callable
from io import BytesIO
from typing import Final

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives import ciphers
from cryptography.hazmat.primitives.ciphers import algorithms, modes
from cryptography.hazmat.primitives.ciphers.aead import AESGCM
from cryptography.hazmat.primitives.keywrap import InvalidUnwrap, aes_key_unwrap, aes_key_wrap

KEY_BYTES: Final = 32
WRAPPED_BYTES: Final = KEY_BYTES + 8
_SALT_BYTES: Final = 8
_PLACE_BYTES: Final = 4
_TAG_BYTES: Final = 16
_PIECE_BYTES: Final = 2 << 20  # a larger block is encrypted in pieces, which saves a copy
ENCRYPTION_OVERHEAD_BYTES: Final = _SALT_BYTES + _TAG_BYTES  # added to each block by encryption


def with_overhead(block: bytes) -> bytes:
    """Pad `block` with zeros to its encrypted size: room for the salt before it, and for the AES-GCM tag
    after it."""
    return bytes(_SALT_BYTES) + block + bytes(_TAG_BYTES)


def without_overhead(block: bytes) -> bytes:
    """Strip the room for the encryption salt and the AES-GCM tag from the two ends of `block`."""
    return block[_SALT_BYTES:-_TAG_BYTES]


class Altered(Exception):
    """Decryption failed: the data was changed, or was encrypted with another key or for another position."""


class Cipher:
    """AES-256-GCM with one file's key. `chance(n)` must return n random bytes."""

    def __init__(self, key: bytes, chance: Callable[[int], bytes]) -> None:
        self.key = key
        self._cipher = AESGCM(key)
        self._chance = chance

    def encrypt(self, place: int, data: bytes, context: bytes = b"") -> bytes:
        """Encrypt one block of a file. `place` is the block's position and becomes part of the nonce.
        `context` is the AES-GCM associated data. Decryption needs the same two values."""
        salt = self._chance(_SALT_BYTES)
        nonce = place.to_bytes(_PLACE_BYTES, "little") + salt
        if len(data) <= _PIECE_BYTES:
            return salt + self._cipher.encrypt(nonce, data, context)
        encryptor, block = ciphers.Cipher(algorithms.AES(self.key), modes.GCM(nonce)).encryptor(), BytesIO()
        encryptor.authenticate_additional_data(context)
        block.write(salt)
        for start in range(0, len(data), _PIECE_BYTES):
            block.write(encryptor.update(data[start : start + _PIECE_BYTES]))
        block.write(encryptor.finalize() + encryptor.tag)
        return block.getvalue()

    def open(self, place: int, block: bytes, context: bytes = b"") -> bytes:
        """Decrypt a block made by `encrypt`. Raises Altered if authentication fails."""
        salt = block[:_SALT_BYTES]
        nonce = place.to_bytes(_PLACE_BYTES, "little") + salt
        try:
            return self._cipher.decrypt(nonce, memoryview(block)[_SALT_BYTES:], context)
        except (InvalidTag, ValueError):
            raise Altered from None


class FileKeys:
    """A key-encryption key that wraps and unwraps the keys of individual files. Each node and each user
    snapshot has its own."""

    def __init__(self, key: bytes, chance: Callable[[int], bytes]) -> None:
        assert len(key) == KEY_BYTES
        self._key = key
        self._chance = chance

    def make(self) -> tuple[Cipher, bytes]:
        """Generate a key for a new file. Return its cipher, and the wrapped key to store in the file's
        header."""
        key = self._chance(KEY_BYTES)
        return Cipher(key, self._chance), aes_key_wrap(self._key, key)

    def open(self, wrapped: bytes) -> Cipher:
        """Unwrap a file's key and return its cipher. Raises Altered if the key is damaged or belongs to
        another owner."""
        try:
            return Cipher(aes_key_unwrap(self._key, wrapped), self._chance)
        except (InvalidUnwrap, ValueError):
            raise Altered from None
