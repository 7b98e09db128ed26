"""An archive whose objects `cluster` and `key` are deleted, as by a bucket's lifecycle rule."""

import pytest

from azimuth.cluster.archive.commands.keys import StoredKey, open_keys, read_key, rewrap_key
from azimuth.cluster.archive.commands.listing import list_archives
from azimuth.cluster.archive.metadata import REWRITE_MS
from azimuth.cluster.archive.objects import ArchiveDamaged
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.system.security.master_keys import FileProvider, provider_of
from tests.archive.support import CLUSTER, ShardLog, restored

KEY, IDENTITY = "archive.c1/key", "archive.c1/cluster"


@pytest.fixture
def log(tmp_path) -> ShardLog:
    """Return an encrypted archive of two seconds."""
    FileProvider(tmp_path / "master.keys").create()

    class EncryptedLog(ShardLog):
        provider = f"file:{tmp_path / 'master.keys'}"

        def new_writer(self) -> ShardWriter:
            key = StoredKey(self.store, "c1", self.provider)
            return ShardWriter(self.store, CLUSTER, self.shard, key, self.policy)

    log = EncryptedLog()
    log.second(1)
    log.second(2)
    return log


def keys_at(log: ShardLog, time_ms: int) -> list[str]:
    return restored(log.store, time_ms, open_keys(log.store, "c1", ""))[0][2]


@pytest.mark.parametrize("name", [KEY, IDENTITY])
@pytest.mark.parametrize("is_deleted", [True, False], ids=["deleted", "damaged"])
def test_the_next_flush_repairs_the_metadata(log: ShardLog, name: str, is_deleted: bool) -> None:
    log.store.write(name, b"")
    if is_deleted:
        log.store.delete(name)
    log.second(3)
    (archive,) = list_archives(log.store)
    assert (archive.cluster, archive.ranges, log.writer.progress().repairs) == (CLUSTER, [(1_000, 3_000)], 1)
    assert keys_at(log, 3_000) == ["k1", "k2", "k3"]


def test_an_archive_without_its_key_is_not_listed_as_restorable(log: ShardLog) -> None:
    log.store.delete(KEY)
    (archive,) = list_archives(log.store)
    assert (archive.ranges, f"{KEY} is missing" in archive.damage) == ([], True)


def test_an_archive_without_its_identity_can_be_restored(log: ShardLog) -> None:
    log.store.delete(IDENTITY)
    assert list_archives(log.store)[0].ranges == [(1_000, 2_000)]


def test_a_new_key_begins_a_new_generation_and_the_old_times_are_not_listed(log: ShardLog) -> None:
    log.store.delete(KEY)
    deposed, log.writer = log.writer, log.new_writer()
    assert "a key that the store has lost" in log.writer.resume().defect
    begun = len(log.entries)
    log.writer.begin(log.position, ["0-16383"], log.record)
    log.add_base()
    log.second(3)
    log.second(4)
    (archive,) = list_archives(log.store)
    assert (archive.ranges, archive.undecryptable) == ([(3_000, 4_000)], ("archive.c1/0001/000001/",))
    assert keys_at(log, 4_000) == ["k1", "k2", "k3", "k4"]
    with pytest.raises(ArchiveDamaged, match="replaced by another key"):
        deposed.append(log.entries[begun:], log.position, {}, flush=True)


def test_the_metadata_are_renewed_daily_and_keep_a_concurrent_rotation(log: ShardLog, monkeypatch) -> None:
    renewed, write, read, rotated = [], log.store.write, log.store.read, []
    monkeypatch.setattr(log.store, "write", lambda name, data: renewed.append(name) or write(name, data))
    monkeypatch.setattr(log.store, "touch", renewed.append)
    log.second(3)
    assert not {KEY, IDENTITY} & {*renewed}

    def read_and_rotate(name, *limit):
        data = read(name, *limit)
        if name == KEY:
            monkeypatch.setattr(log.store, "read", read)
            provider_of(log.provider).renew()
            log.store.replace = lambda name, old, new: log.store.write(name, new)
            rotated.append(rewrap_key(log.store, "c1", read_key(log.store, "c1"), log.provider, []))
            renewed.clear()
        return data

    monkeypatch.setattr(log.store, "read", read_and_rotate)
    log.second(REWRITE_MS // 1000 + 3)
    assert {KEY, IDENTITY} <= {*renewed}
    assert [read_key(log.store, "c1")] == rotated
