"""Encryption at rest for blocks of bytes, each bound to its file and its position in that file. Pure.

Every file has its own key, stored in its header and wrapped (RFC 3394) by the `FileKeys` of the file's owner:
a node or a user snapshot. The owner's key is also on disk, wrapped by a master key that is stored elsewhere
(cluster/system/security/master_keys.py).

    encrypted block = salt 8 | ciphertext, as long as the block | tag 16        AES-256-GCM

The nonce is the block's position plus the salt. The position alone is not enough: a write torn by a power cut
is repeated at the same position, and GCM must never reuse a nonce. Decryption fails for a block that was
moved, changed or taken from another file.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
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
PIECE_BYTES: Final = 2 << 20  # a larger block is processed in pieces, which saves a copy
ENCRYPTION_OVERHEAD_BYTES: Final = _SALT_BYTES + _TAG_BYTES  # added to each block by encryption


def without_overhead(block: bytes) -> bytes:
    """Strip the room for the encryption salt and the AES-GCM tag from the two ends of `block`."""
    return block[_SALT_BYTES:-_TAG_BYTES]


class Altered(Exception):
    """Decryption failed: the data was changed, or was encrypted with another key or for another position."""


def _nonce(place: int, salt: bytes) -> bytes:
    return place.to_bytes(_PLACE_BYTES, "little") + salt


@dataclass(frozen=True, slots=True)
class LazyBlock:
    """An encrypted block that is never in memory as a whole. Each iteration encrypts the data again, and
    yields the same pieces."""

    key: bytes = field(repr=False)
    place: int
    salt: bytes
    data: bytes = field(repr=False)
    context: bytes

    def __len__(self) -> int:
        return len(self.data) + ENCRYPTION_OVERHEAD_BYTES

    def __iter__(self) -> Iterator[bytes]:
        mode = modes.GCM(_nonce(self.place, self.salt))
        encryptor = ciphers.Cipher(algorithms.AES(self.key), mode).encryptor()
        encryptor.authenticate_additional_data(self.context)
        yield self.salt
        for start in range(0, len(self.data), PIECE_BYTES):
            yield encryptor.update(self.data[start : start + PIECE_BYTES])
        yield encryptor.finalize() + encryptor.tag


def pieces_of(data: bytes | LazyBlock) -> Iterable[bytes]:
    """Return the byte strings whose concatenation is `data`."""
    return data if isinstance(data, LazyBlock) else (data,)


class Cipher:
    """AES-256-GCM with one file's key. `chance(n)` must return n random bytes."""

    def __init__(self, key: bytes, chance: Callable[[int], bytes]) -> None:
        self.key = key
        self._cipher = AESGCM(key)
        self._chance = chance

    def encrypt(self, place: int, data: bytes, context: bytes = b"") -> bytes:
        """Encrypt one block of a file. `place` is the block's position and becomes part of the nonce.
        `context` is the AES-GCM associated data. Decryption needs the same two values."""
        if len(data) > PIECE_BYTES:
            block = BytesIO()
            block.writelines(self.encrypt_lazily(place, data, context))
            return block.getvalue()
        salt = self._chance(_SALT_BYTES)
        return salt + self._cipher.encrypt(_nonce(place, salt), data, context)

    def encrypt_lazily(self, place: int, data: bytes, context: bytes) -> LazyBlock:
        """Return a block like that of `encrypt`, but encrypt its pieces only when they are read."""
        return LazyBlock(self.key, place, self._chance(_SALT_BYTES), data, context)

    def open(self, place: int, block: bytes, context: bytes = b"") -> bytes:
        """Decrypt a block made by `encrypt`. Raises Altered if authentication fails."""
        nonce = _nonce(place, block[:_SALT_BYTES])
        try:
            return self._cipher.decrypt(nonce, memoryview(block)[_SALT_BYTES:], context)
        except InvalidTag, ValueError:
            raise Altered from None

    def open_in_place(self, place: int, block: BytesIO, context: bytes) -> None:
        """Replace the encrypted content of `block` by its plaintext. Raises Altered if authentication fails,
        and the content must then be discarded."""
        with block.getbuffer() as view:
            size = len(view) - ENCRYPTION_OVERHEAD_BYTES
            if size < 0:
                raise Altered
            mode = modes.GCM(_nonce(place, bytes(view[:_SALT_BYTES])), bytes(view[-_TAG_BYTES:]))
            decryptor = ciphers.Cipher(algorithms.AES(self.key), mode).decryptor()
            decryptor.authenticate_additional_data(context)
            for start in range(0, size, PIECE_BYTES):
                end = min(size, start + PIECE_BYTES)
                view[start:end] = decryptor.update(bytes(view[_SALT_BYTES + start : _SALT_BYTES + end]))
        try:
            decryptor.finalize()
        except InvalidTag:
            raise Altered from None
        block.truncate(size)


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
        except InvalidUnwrap, ValueError:
            raise Altered from None
