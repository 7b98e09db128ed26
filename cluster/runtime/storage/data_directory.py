"""What a node finds in its data directory when it starts, and what it makes of it. Blocking; before any loop.

    DATA/wal/           the log
    DATA/wal.bad/       a log that could not be trusted, set aside; the newest one only
    DATA/snapshots/     snapshots of the node's shard (cluster/shard/snapshot/store.py)
    DATA/keys.json      the key of all of these, if they are encrypted (runtime/security/node_keys.py)
    DATA/recovering     this node may have forgotten what it promised (cluster/raft/recovery.py)
    DATA/formed         its shard has had a leader (shard_history.py)

1. **No log**: this is a first start, or the disk was lost. The node cannot tell which, so it starts as
   recovering, and the other voters settle the question (cluster/raft/bootstrap.py).
2. **A log that cannot be trusted** (WalCorrupt), or one that begins behind all snapshots there are, is set
   aside, and the node recovers.
3. `recovering` is durable before anything is made or moved that could be taken for a sound start, and stays
   until the node says that it remembers.
4. The marker `new` of version 0.2.0 has no effect, and is removed.
5. In a shard of one or two voters a corrupt log is not set aside: the node does not start (WalCorrupt).
6. Without its key nothing of an encrypted node is looked at, moved or made: it does not start.
7. A node whose cluster has become an encrypted one first writes its log and its snapshots anew, encrypted,
   and removes the plain ones. `wal.plain` is there only while `wal.new`, which takes its place, is whole.

What an engine was writing for a snapshot when the node died is removed here.
"""

import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from azimuth.cluster.errors import AzimuthError, ConfigError, WalCorrupt, WalFailed
from azimuth.cluster.raft.recovery import VOTERS_MIN
from azimuth.cluster.runtime.security.node_keys import NodeKeys, open_keys
from azimuth.cluster.runtime.storage.wal_thread import Wal
from azimuth.cluster.runtime.system.directory import RealDirectory, make_directories, sync_directory
from azimuth.cluster.runtime.system.markers import FORMED, NEW_NAME, RECOVERING_NAME, is_marked, mark, unmark
from azimuth.cluster.shard.snapshot.store import Opened, open_store
from azimuth.cluster.types import Log
from azimuth.cluster.wal.copy import copy_log
from azimuth.cluster.wal.encrypted_files import EncryptedDirectory, encrypt_files
from azimuth.cluster.wal.encryption import FileKeys
from azimuth.cluster.wal.format import (
    SEGMENT_BYTES_MIN,
    UNENCRYPTED_VERSION,
    Directory,
    decode_header,
)
from azimuth.cluster.wal.storage import DurableLog
from azimuth.cluster.wal.writer import WalWriter

WAL_NAME, BAD_NAME = "wal", "wal.bad"
NEW_WAL_NAME, UNENCRYPTED_WAL_NAME = "wal.new", "wal.plain"
SNAPSHOTS_NAME = "snapshots"
SNAPSHOT_ENGINE_NAME = "snapshot-engine"
_ENGINE_LEFTOVERS = ("dump.rdb", "temp-*.rdb")


@dataclass(frozen=True, slots=True)
class OpenedData:
    wal: Wal
    directory: RealDirectory  # of the snapshots
    found: Opened
    recovering: bool
    keys: NodeKeys | None


def open_data(
    data: Path,
    *,
    cluster_id: str,
    node: str,
    shard: str,
    voters: int,
    segment_bytes: int,
    log: Log,
    key_provider: str = "",
) -> OpenedData:
    """Open the log and the snapshots. `voters` of the shard, this one included. `key_provider`: as in
    cluster.toml.

    Raises ConfigError, WalCorrupt (rule 5), WalFailed. Whatever is raised, all is let go.
    """
    make_directory(data)
    try:
        keys = open_keys(data, key_provider, needed=has_encrypted_log(data / WAL_NAME))
    except OSError as error:
        raise WalFailed(f"{data} cannot be opened: {error}") from error
    opening = _Opening(data, f"{cluster_id}/{node}", segment_bytes, voters >= VOTERS_MIN, log, keys)
    try:
        return opening.run(cluster_id, shard)
    except OSError as error:
        opening.let_go()
        raise WalFailed(f"{data} cannot be opened: {error}") from error
    except BaseException:
        opening.let_go()
        raise


class _Opening:
    def __init__(
        self,
        data: Path,
        identity: str,
        segment_bytes: int,
        may_recover: bool,
        log: Log,
        keys: NodeKeys | None,
    ) -> None:
        self._data = data
        self._identity = identity
        self._segment_bytes = segment_bytes
        self._may_recover = may_recover
        self._log = log
        self._node_keys = keys
        self._keys = None if keys is None else keys.files
        self._wal: Wal | None = None
        self._directory: RealDirectory | None = None

    def run(self, cluster_id: str, shard: str) -> OpenedData:
        data = self._data
        finish_encryption(data)
        self._note_missing_log()
        wal = self._open_log()
        self._directory = RealDirectory(data / SNAPSHOTS_NAME, "snapshot directory")
        directory = self._sealed(self._directory)
        try:
            found = open_store(directory, wal, cluster_id, shard, self._log)
        except WalCorrupt as error:
            wal = self._begin_log_anew(error)
            found = open_store(directory, wal, cluster_id, shard, self._log)
        self._remove_leftovers()
        if self._keys is not None and has_unencrypted_log(data / BAD_NAME):
            shutil.rmtree(data / BAD_NAME)
        unmark(data, NEW_NAME)
        recovering = is_marked(data, RECOVERING_NAME)
        return OpenedData(wal, self._directory, found, recovering, self._node_keys)

    def _sealed(self, directory: RealDirectory) -> Directory:
        """Rule 7, for snapshots."""
        if self._keys is None:
            return directory
        sealed = EncryptedDirectory(directory, self._keys)
        if names := encrypt_files(sealed):
            self._log.info("snapshots_encrypted", names=names)
        return sealed

    def _note_missing_log(self) -> None:
        """Mark a node without a log as recovering, before a log is created."""
        data = self._data
        if is_marked(data, RECOVERING_NAME) or has_log(data):
            return
        mark(data, RECOVERING_NAME)
        if is_marked(data, FORMED):
            self._log.error("disk_lost", recovering=True)
        else:
            self._log.info("no_log_found")

    def _remove_leftovers(self) -> None:
        for pattern in _ENGINE_LEFTOVERS:
            for path in (self._data / SNAPSHOT_ENGINE_NAME).glob(pattern):
                path.unlink()

    def _open_log(self) -> Wal:
        try:
            if self._keys is not None and has_unencrypted_log(self._data / WAL_NAME):
                self._encrypt_log(self._keys)
            self._wal = self._open_wal()
        except WalCorrupt as error:
            return self._begin_log_anew(error)
        return self._wal

    def _encrypt_log(self, keys: FileKeys) -> None:
        """Rule 7."""
        data = self._data
        plain = RealDirectory(data / WAL_NAME)
        sealed = RealDirectory(data / NEW_WAL_NAME)
        try:
            source = DurableLog(plain, self._identity, self._segment_bytes, 0)
            target = WalWriter.open(sealed, self._identity, self._segment_bytes, keys=keys)
            copy_log(source, target)
            source.close()
            target.close()
            os.rename(data / WAL_NAME, data / UNENCRYPTED_WAL_NAME)
            sync_directory(data)
        finally:
            plain.close()
            sealed.close()
        finish_encryption(data)
        self._log.info("log_encrypted", last_index=source.last_index)

    def _open_wal(self) -> Wal:
        return Wal.open(
            self._data / WAL_NAME,
            identity=self._identity,
            segment_bytes=self._segment_bytes,
            log=self._log,
            keys=self._keys,
        )

    def _begin_log_anew(self, error: WalCorrupt) -> Wal:
        """Rules 2 and 3."""
        if not self._may_recover:
            raise error
        data = self._data
        mark(data, RECOVERING_NAME)
        if self._wal is not None:
            self._wal.close()
            self._wal = None
        bad = data / BAD_NAME
        if bad.exists():
            shutil.rmtree(bad)
        os.rename(data / WAL_NAME, bad)
        sync_directory(data)
        self._log.error("log_set_aside", reason=str(error), kept=str(bad))
        self._wal = self._open_wal()
        return self._wal

    def let_go(self) -> None:
        with suppress(OSError, AzimuthError):
            if self._wal is not None:
                self._wal.close()
        if self._directory is not None:
            self._directory.close()


def has_log(data: Path) -> bool:
    try:
        return any(name.endswith(".wal") for name in os.listdir(data / WAL_NAME))
    except OSError:
        return False  # not there; whatever else is wrong with it, opening it will say


def has_encrypted_log(directory: Path) -> bool:
    return _log_version(directory) > UNENCRYPTED_VERSION


def has_unencrypted_log(directory: Path) -> bool:
    return _log_version(directory) == UNENCRYPTED_VERSION


def _log_version(directory: Path) -> int:
    """0: there is none, or its newest segment does not say."""
    try:
        names = sorted(name for name in os.listdir(directory) if name.endswith(".wal"))
        for name in reversed(names):
            with open(directory / name, "rb") as file, suppress(AzimuthError):
                return decode_header(name, file.read(SEGMENT_BYTES_MIN)).version
    except OSError:
        pass  # whatever is wrong with it, opening it will say
    return 0


def finish_encryption(data: Path) -> None:
    """Rule 7: of a start that was interrupted."""
    new, plain = data / NEW_WAL_NAME, data / UNENCRYPTED_WAL_NAME
    if plain.exists():
        if not (data / WAL_NAME).exists():
            os.rename(new, data / WAL_NAME)
            sync_directory(data)
        shutil.rmtree(plain)
    if new.exists():
        shutil.rmtree(new)


def make_directory(path: Path) -> None:
    """Raises ConfigError."""
    try:
        make_directories(path)
    except NotADirectoryError:
        pass
    except OSError as error:
        raise ConfigError(f"--data {path}: {error.strerror}") from None
    if not path.is_dir():
        raise ConfigError(f"--data {path}: not a directory")
