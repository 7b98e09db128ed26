"""The key of a node's files. It lies in the data directory, wrapped by the cluster's key provider.

    DATA/keys.json      the key of all keys in the heads of this node's files (cluster/raft/sealing.py)

So a master key is changed by writing this small file anew, whatever the size of the data, and a running node
needs no provider. Without the file, or without the master key, a node does not start: nothing is ever taken
for an empty disk. Only an operator can say that a key is gone for good.
"""

import asyncio
import json
import os
import secrets
from pathlib import Path
from typing import Final

from azimuth.cluster.errors import ConfigError
from azimuth.cluster.raft.sealing import KEY_BYTES, FileKeys
from azimuth.cluster.runtime.files import save_atomically
from azimuth.cluster.runtime.master_keys import KeyUnavailable, provider_of
from azimuth.cluster.types import Log

NAME: Final = "keys.json"
FORMAT_VERSION: Final = 1
LOOK_S: Final = 60.0


class NodeKeys:
    def __init__(self, data: Path, key: bytes, wrapped: str, provider: str) -> None:
        self.files = FileKeys(key, os.urandom)
        self.provider = provider  # that wrapped it
        self.lost = ""  # why it does not give the key back, as of the last look
        self._data = data
        self._key = key
        self._wrapped = wrapped

    def wrap(self, provider: str) -> None:
        """By the master key that this provider uses now. Blocking. Raises ConfigError, OSError."""
        wrapped = provider_of(provider).wrap(self._key)
        if provider_of(provider).unwrap(wrapped) != self._key:
            raise KeyUnavailable(f"{provider}: does not give back the key that it wrapped")
        _save(self._data, wrapped, provider)
        self._wrapped, self.provider = wrapped, provider

    def rewrap(self, provider: str) -> str:
        """The same on a running node: why it is as it was, or ""."""
        try:
            self.wrap(provider)
        except (ConfigError, OSError) as error:
            return str(error)
        return ""

    async def watch(self, log: Log, every_s: float = LOOK_S) -> None:
        """Until it is cancelled: say when the provider is lost, and when it is back. The node goes on."""
        while True:
            await asyncio.sleep(every_s)
            before, self.lost = self.lost, await asyncio.to_thread(self.trouble)
            if self.lost and not before:
                log.error("key_provider_lost", reason=self.lost)
            elif before and not self.lost:
                log.info("key_provider_back", provider=self.provider)

    def trouble(self) -> str:
        """Why the node could not start again now; "" if it could. Blocking."""
        try:
            same = provider_of(self.provider).unwrap(self._wrapped) == self._key
        except KeyUnavailable as error:
            return str(error)
        return "" if same else f"{self.provider}: gives another key than before"


def open_keys(data: Path, provider: str, *, needed: bool) -> NodeKeys | None:
    """`provider` as in cluster.toml, "": the data are not encrypted. `needed`: there are encrypted data, so
    they have a key. Raises ConfigError, OSError."""
    path = data / NAME
    try:
        record = json.loads(path.read_bytes())
        version, wrapped, wrapped_by = record["format"], str(record["key"]), str(record["provider"])
    except FileNotFoundError:
        if needed:
            raise ConfigError(
                f"{path} is missing, and the data beside it are encrypted with the key in it: put it back"
            ) from None
        if not provider:
            return None
        return _make(data, provider)
    except (ValueError, KeyError, TypeError):
        raise ConfigError(f"{path} is damaged, and holds the key of the data beside it: restore it") from None
    if version != FORMAT_VERSION:
        raise ConfigError(f"{path} has format {version!r}; this version reads {FORMAT_VERSION}")
    if not provider:
        raise ConfigError(f"{data}: is encrypted, and cluster.toml names no key provider ([encryption] key)")
    return NodeKeys(data, *_unwrapped(wrapped, provider, wrapped_by))


def _unwrapped(wrapped: str, provider: str, wrapped_by: str) -> tuple[bytes, str, str]:
    """By the provider that the cluster has now, or by the one before: a change may have been interrupted."""
    try:
        return provider_of(provider).unwrap(wrapped), wrapped, provider
    except KeyUnavailable:
        if wrapped_by == provider:
            raise
        try:
            return provider_of(wrapped_by).unwrap(wrapped), wrapped, wrapped_by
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
