"""The data files of user snapshots. Those of an encrypted cluster are never stored unencrypted.

Each snapshot has its own data key. The manifest holds that key, wrapped by the cluster's key provider, and
names the provider. So a snapshot stays readable without its cluster, but not without the master key.

In a store that copies of a cluster share, a rotation keeps the data key wrapped by the earlier master keys
too, because the other copy has only those.
"""

import base64
import hmac
import os
import secrets
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any

from azimuth.cluster.backups.commands.store import open_new, write_all
from azimuth.cluster.errors import AzimuthError, ConfigError, SnapshotInvalid
from azimuth.cluster.runtime.process_setup import leave_no_core
from azimuth.cluster.runtime.valkey.rdb_transfer import open_data_file
from azimuth.cluster.system.directory import RealFile
from azimuth.cluster.system.scratch_directory import scratch_directory
from azimuth.cluster.system.security.master_keys import is_command, provider_of, wrap_verified
from azimuth.cluster.wal.encrypted_files import EncryptedFile, encrypted_size
from azimuth.cluster.wal.encryption import KEY_BYTES, Altered, FileKeys

PIECE_BYTES = 1 << 20
_SEALED = b"manifest"  # the associated data of an encrypted field


class MasterKeyUnavailable(SnapshotInvalid):
    """No key provider can decrypt the key of a snapshot or a log archive."""


@dataclass(frozen=True, slots=True)
class WrappedKey:
    """A snapshot's encryption key, itself encrypted with a master key. `provider` names the provider of the
    master key. All fields are stored in the snapshot's manifest."""

    key: str
    provider: str
    id: str = ""  # `id_of` the unwrapped key; "" if it was not recorded
    earlier: tuple[tuple[str, str], ...] = ()  # `key` and `provider` before each rotation, newest first

    def alternatives(self) -> list[WrappedKey]:
        """Return the key as each of its master keys has wrapped it, newest first."""
        return [WrappedKey(*each, self.id) for each in ((self.key, self.provider), *self.earlier)]

    def encode(self) -> dict[str, Any]:
        return {name: value for name, value in asdict(self).items() if value}


def decode_key(fields: Mapping[str, Any]) -> WrappedKey:
    """Return the key that was encoded as `fields`. Raises KeyError, TypeError or ValueError."""
    earlier = tuple((str(key), str(provider)) for key, provider in fields.get("earlier", ()))
    return WrappedKey(fields["key"], fields["provider"], str(fields.get("id", "")), earlier)


def id_of(key: bytes) -> str:
    """Return a public name for the data key `key`, by which a wrong key is detected."""
    return hmac.new(key, b"azimuth archive key id", "sha256").hexdigest()[:16]


@dataclass(frozen=True, slots=True)
class DataFile:
    """A local RDB file, encrypted if `keys` is set. Its methods return the decrypted size and bytes."""

    path: Path
    keys: FileKeys | None = None

    def size(self) -> int:
        with closing(open_data_file(self.path, self.keys)) as file:
            return file.size()

    def pieces(self) -> Iterator[bytes]:
        position = 0
        with closing(open_data_file(self.path, self.keys)) as file:
            while piece := file.read(position, PIECE_BYTES):
                yield piece
                position += len(piece)

    def copy_to(self, write: Callable[[bytes], object]) -> None:
        for piece in self.pieces():
            write(piece)


def writer(descriptor: int, keys: FileKeys | None) -> Callable[[bytes], None]:
    """Return a function that appends to the new file `descriptor`, encrypting with `keys` if they are
    given."""
    if keys is None:
        return partial(write_all, descriptor)
    file = EncryptedFile(RealFile(descriptor), keys)
    file.begin()
    return lambda data: file.write(file.size(), data)


@contextmanager
def encrypted(file: DataFile, keys: FileKeys | None) -> Iterator[Path]:
    """Yield the path of a temporary copy of `file`, encrypted with `keys`. If `keys` is None, no copy is made
    and the original path is yielded."""
    if keys is None:
        yield file.path
        return
    with scratch_directory("snapshot") as directory:
        path = directory / "encrypted"
        with open_new(path) as descriptor:
            file.copy_to(writer(descriptor, keys))
        yield path


def seal(data: bytes, keys: FileKeys | None) -> str:
    """Return `data` as text for a manifest, encrypted if `keys` are given."""
    parts = [data]
    if keys is not None:
        cipher, wrapped = keys.make()
        parts = [wrapped, cipher.encrypt(0, data, _SEALED)]
    return " ".join(base64.b64encode(part).decode() for part in parts)


def unseal(text: str, keys: FileKeys | None) -> bytes:
    """Return the data that `seal` has converted to `text`. Raises SnapshotInvalid."""
    try:
        if keys is None:
            return base64.b64decode(text, validate=True)
        wrapped, data = map(base64.b64decode, text.split())
        return keys.open(wrapped).open(0, data, _SEALED)
    except ValueError, Altered:
        raise SnapshotInvalid("the users and settings in the snapshot's manifest were altered") from None


def stored_size(size: int, key: WrappedKey | None) -> int:
    """Return the size that `size` bytes of data take in a store, including any encryption overhead."""
    return size if key is None else encrypted_size(size)


def make_key(provider: str) -> tuple[FileKeys, WrappedKey]:
    """Generate a data key for a new snapshot and wrap it with `provider`. Raises KeyUnavailable if the
    provider fails."""
    key = secrets.token_bytes(KEY_BYTES)
    return _keys(key), WrappedKey(provider_of(provider).wrap(key), provider)


def open_key(name: str, key: WrappedKey | None, *trusted: str) -> FileKeys | None:
    """Return the keys that decrypt the files of snapshot `name`, or None if it is not encrypted. Raises
    MasterKeyUnavailable. `trusted` is as for `unwrap_key`."""
    return None if key is None else _keys(unwrap_key(f"snapshot {name}", key, trusted))


def unwrap_key(what: str, key: WrappedKey, trusted: Collection[str]) -> bytes:
    """Decrypt the data key of the snapshot or log archive `what`. Raises MasterKeyUnavailable.

    The provider that has wrapped `key` is tried first. If that is a command, it must be in `trusted`, because
    a store must not be able to run a program. The other trusted providers of the same kind are tried next,
    because a key file or a program may have moved. The same is then done for the earlier master keys.
    """
    return _unwrap(what, key, trusted)[0]


def working_provider(what: str, key: WrappedKey | None, trusted: Collection[str]) -> str:
    """Return the provider with which `unwrap_key` decrypts `key`, or "" if there is no key."""
    return "" if key is None else _unwrap(what, key, trusted)[1]


def _unwrap(what: str, key: WrappedKey, trusted: Collection[str]) -> tuple[bytes, str]:
    failures = []
    for each in key.alternatives():
        kind = each.provider.partition(":")[0]
        for provider in dict.fromkeys([each.provider, *(it for it in trusted if it.startswith(f"{kind}:"))]):
            if is_command(provider) and provider not in trusted:
                failures.append(f"its key comes from {provider!r}, which is run only if you name it")
                continue
            try:
                plain = provider_of(provider).unwrap(each.key)
            except ConfigError as error:
                failures.append(str(error))
                continue
            if key.id in ("", id_of(plain)):
                return plain, provider
            failures.append("the key command has returned another key")
    raise MasterKeyUnavailable(f"{what} is encrypted: {'; '.join(dict.fromkeys(failures))}")


def without_other_commands(key: WrappedKey, providers: Collection[str]) -> list[str]:
    """Return `providers` without the commands that have not wrapped `key`, if that has no id. Such a command
    may unwrap it to wrong bytes without an error, and storing those would destroy the key."""
    return [it for it in providers if key.id or it == key.provider or not is_command(it)]


def wrap_again(key: WrappedKey, plain: bytes, provider: str, *, revoke: bool = False) -> WrappedKey:
    """Wrap `plain`, which is the unwrapped `key`, with the current master key of `provider`. The master keys
    that open `key` also open the result, unless `revoke` is set. Raises KeyUnavailable."""
    new = WrappedKey(wrap_verified(provider, plain), provider, id_of(plain))
    if revoke:
        return new
    has_same_master_key = key.provider == provider and master_key_of(key) == master_key_of(new) != ""
    earlier = key.earlier if has_same_master_key else ((key.key, key.provider), *key.earlier)
    return replace(new, earlier=tuple(it for it in earlier if it != (new.key, provider)))


def master_key_of(key: WrappedKey) -> str:
    """Return the name of the master key that has last wrapped `key`, or "" if it cannot be determined."""
    try:
        return provider_of(key.provider).master_key_of(key.key)
    except AzimuthError:
        return ""


def _keys(key: bytes) -> FileKeys:
    """Return the file encryption keys for a snapshot's data key. Also disables core dumps, so that a crash
    cannot write decrypted data to disk."""
    leave_no_core()
    return FileKeys(key, os.urandom)
