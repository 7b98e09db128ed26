"""The key of a node's files. It is stored in the data directory, wrapped by the cluster's key provider.

    DATA/keys.json      the key that protects the keys in this node's file headers (cluster/wal/encryption.py)

Rotating the master key only rewrites this small file, whatever the size of the data, and a running node does
not need the provider. Without the file or the master key, a node refuses to start and never treats its disk
as empty. Only an operator can decide that a key is permanently lost.
"""

import asyncio
import json
import os
import secrets
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import ConfigError, NewerFormat
from azimuth.cluster.system.directory import save_atomically
from azimuth.cluster.system.security.master_keys import (
    KeyServiceError,
    KeyUnavailable,
    is_command,
    provider_of,
    why_outdated,
    wrap_verified,
)
from azimuth.cluster.types import Log
from azimuth.cluster.wal.encryption import KEY_BYTES, FileKeys

NAME: Final = "keys.json"
FORMAT_VERSION: Final = 1
POLL_S: Final = 60.0
POLL_WHILE_LOST_S: Final = 10.0
POLL_FILE_S: Final = 5.0  # unlike a request to a service, reading a key file costs nothing


class NodeKeys:
    def __init__(self, data: Path, key: bytes, wrapped: str, provider: str, opened_by: str = "") -> None:
        """Store the encryption key for a node's files.

        `key` is the plaintext key. `wrapped` is the same key, encrypted by the key provider `provider`.
        `opened_by` is set only if a different provider decrypted it.
        """
        self.files = FileKeys(key, os.urandom)
        self.provider = provider  # the provider that wrapped the key
        self.lost = ""  # why the provider could not unwrap the key at the last check, or ""
        self._data = data
        self._key = key
        self._wrapped = wrapped
        self.opened_by = opened_by or provider

    def wrap(self, provider: str) -> None:
        """Encrypt the node's key with the current master key of `provider`, and save it in the data
        directory. This call blocks. Raises ConfigError or OSError."""
        wrapped = wrap_verified(provider, self._key)
        _save(self._data, wrapped, provider)
        self._wrapped, self.provider, self.opened_by = wrapped, provider, provider

    def rewrap(self, provider: str) -> str:
        """Encrypt the node's key with the current master key of `provider`, and save it. Returns "" on
        success, and an error message on failure."""
        try:
            self.wrap(provider)
        except (ConfigError, OSError) as error:
            return str(error)
        return ""

    async def watch(self, log: Log, every_s: float = POLL_S) -> None:
        """Check periodically that the key provider can still decrypt the node's encryption key, until
        cancelled. Failures and recoveries are logged, but do not stop the node."""
        while True:
            delay_s = min(every_s, POLL_FILE_S) if self.opened_by.startswith("file:") else every_s
            await asyncio.sleep(min(delay_s, POLL_WHILE_LOST_S) if self.lost else delay_s)
            before, self.lost = self.lost, await asyncio.to_thread(self._why_locked)
            if self.lost and not before:
                log.error("key_provider_lost", reason=self.lost)
            elif before and not self.lost:
                log.info("key_provider_back", provider=self.provider)

    def trouble(self) -> str:
        """Return a warning if the node's encryption key cannot be decrypted or depends on an old master key.

        Returns "" otherwise. This call blocks.
        """
        try:
            return self._why_locked() or why_outdated(self.opened_by, self._wrapped)
        except KeyUnavailable as error:
            return str(error)

    def master_key(self) -> str:
        """Return the name of the master key that is needed to decrypt the node's key, or "" if it is unknown.
        This call blocks."""
        try:
            return provider_of(self.opened_by).master_key_of(self._wrapped)
        except KeyUnavailable:
            return ""

    def _why_locked(self) -> str:
        """Try to decrypt the node's encryption key with its key provider. Returns "" on success, else an
        error message. A node cannot restart while this fails. This call blocks."""
        try:
            same = provider_of(self.opened_by).unwrap(self._wrapped) == self._key
        except KeyUnavailable as error:
            return str(error)
        return "" if same else f"{self.opened_by}: gives another key than before"


def read_wrapped(data: Path) -> tuple[str, str] | None:
    """Read the key file in the node's directory `data`. Return the encrypted key and the name of the key
    provider that encrypted it, or None if there is no key file. Raises ConfigError or OSError."""
    path = data / NAME
    try:
        record = json.loads(path.read_bytes())
        if (version := record["format"]) != FORMAT_VERSION:
            raise NewerFormat(f"{path} has format {version!r}; this version reads {FORMAT_VERSION}")
        return str(record["key"]), str(record["provider"])
    except FileNotFoundError:
        return None
    except ValueError, KeyError, TypeError:
        raise ConfigError(f"{path} is damaged, and holds the key of the data beside it: restore it") from None


def open_keys(data: Path, provider: str, *, needed: bool) -> NodeKeys | None:
    """Load the node's encryption key from the directory `data`, or create the key on first use.

    `provider` is the key provider from cluster.toml. If it is "", encryption is off and the result is None.

    Pass `needed=True` if the directory already holds encrypted data. A missing key file then raises
    ConfigError instead of being created. Other failures raise ConfigError or OSError.
    """
    found = read_wrapped(data)
    if found is None:
        if needed:
            raise ConfigError(
                f"{data / NAME} is missing, and the data beside it are encrypted with the key in it: "
                "put it back"
            )
        return _make(data, provider) if provider else None
    if not provider:
        raise ConfigError(f"{data}: is encrypted, and cluster.toml names no key provider ([encryption] key)")
    wrapped, wrapped_by = found
    # The key is not wrapped again here: this host's cluster.toml may be older than the last rotation.
    key, opened_by = _unwrapped(wrapped, provider, wrapped_by)
    return NodeKeys(data, key, wrapped, wrapped_by, opened_by)


def _unwrapped(wrapped: str, provider: str, wrapped_by: str) -> tuple[bytes, str]:
    """Decrypt the key `wrapped`, and return the plaintext key and the name of the key provider used.

    The configured `provider` is tried first. The fallback is `wrapped_by`, the provider that encrypted the
    key. The two can differ after an interrupted key rotation. Two commands are tried in the opposite order,
    because the configured one may return a wrong key without an error.
    """
    are_commands = is_command(provider) and is_command(wrapped_by)
    first, second = (wrapped_by, provider) if are_commands else (provider, wrapped_by)
    try:
        return provider_of(first).unwrap(wrapped), first
    except KeyUnavailable:
        if first == second:
            raise
        try:
            return provider_of(second).unwrap(wrapped), second
        except KeyServiceError:  # this provider may still have the key
            raise
        except ConfigError:
            pass
        raise


def _make(data: Path, provider: str) -> NodeKeys:
    key = secrets.token_bytes(KEY_BYTES)
    keys = NodeKeys(data, key, "", provider)
    keys.wrap(provider)
    return keys


def _save(data: Path, wrapped: str, provider: str) -> None:
    for stale in data.glob(f".{NAME}.*.new"):  # left by a crash; an older master key could open it
        stale.unlink()
    record = {"format": FORMAT_VERSION, "provider": provider, "key": wrapped}
    save_atomically(data / NAME, json.dumps(record, indent=1).encode())
