"""The archive in a directory and in a bucket: listing, choosing a cluster, and its key."""

from dataclasses import replace

import pytest

from azimuth.cluster.archive.commands.choose import choose_cluster, choose_plan
from azimuth.cluster.archive.commands.keys import StoredKey, open_keys, read_key, rewrap_key
from azimuth.cluster.archive.commands.listing import list_archives
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.archive.layout import ClusterInfo, key_object
from azimuth.cluster.archive.metadata import FixedKey
from azimuth.cluster.archive.objects import encode_object
from azimuth.cluster.archive.plan import NotRestorable
from azimuth.cluster.archive.writer import ShardWriter
from azimuth.cluster.backups.commands.catalog import list_sets, no_report
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.errors import ConfigError, SnapshotInvalid
from azimuth.cluster.system.security.master_keys import FileProvider
from tests.archive.support import POLICY, ShardLog, keys_at
from tests.support.key_commands import unauthenticated_command

pytestmark = pytest.mark.nightly


@pytest.fixture
def store(place) -> RepositoryStore:
    return RepositoryStore(place)


def test_archive_is_written_listed_and_pruned(store, place) -> None:
    log = ShardLog(store)
    for second in (1, 2, 3, 20, 21):
        log.second(second)
        if second == 1:
            log.add_base()
    log.prune(2_500)
    (archive,) = list_archives(store)
    assert archive.ranges == [(1_000, 3_000), (20_000, 21_000)]
    assert keys_at(log, 2_000) == ["k1", "k2"]
    assert list_sets(place).unfinished == []
    assert choose_plan(store, "c1", None, no_report).plan.time_ms == 21_000
    for time_ms, why in (
        (0, "before the archive"),
        (9_000, "a gap"),
        (99_000, "ends earlier"),
        (1 << 44, "future"),
    ):
        with pytest.raises(NotRestorable, match=f"{why}.*it can restore from 1970-01-01T00:00:01Z to"):
            choose_plan(store, "c1", time_ms, no_report)


def test_latest_is_refused_if_a_gap_hides_newer_writes(store) -> None:
    log = ShardLog(store)
    for second in range(1, 6):
        log.second(second)
    store.delete([name for name in store.names("") if name.endswith(".log")][2])
    for time_ms in (None, 5_000):
        with pytest.raises(
            NotRestorable, match=r"has a gap.*from 1970-01-01T00:00:01Z to 1970-01-01T00:00:02Z"
        ):
            choose_plan(store, "c1", time_ms, no_report)


def test_one_of_several_clusters_must_be_chosen(store) -> None:
    with pytest.raises(ConfigError, match="no log archive"):
        choose_cluster(store, None)
    ShardLog(store).second(1)
    assert choose_cluster(store, None) == "c1"
    ShardWriter(store, ClusterInfo("c2", "other", plain=False), "0001", FixedKey(), POLICY).resume()
    with pytest.raises(
        ConfigError, match=r"choose one with --cluster ID: c2 \(other;.*c1 \(demo; it can restore"
    ):
        choose_cluster(store, None)
    assert choose_cluster(store, None, "c2") == choose_cluster(store, "other", "c1") == "c2"
    with pytest.raises(ConfigError, match="no log archive of 'c3'"):
        choose_cluster(store, "c3")


def test_shards_share_one_key_which_opens_from_a_moved_key_file(store, tmp_path) -> None:
    FileProvider(tmp_path / "old.keys").create()
    first, second = (StoredKey(store, "c1", f"file:{tmp_path / 'old.keys'}").open()[0] for _ in range(2))
    cipher, wrapped = first.make()
    assert second.open(wrapped).key == cipher.key
    (tmp_path / "old.keys").rename(tmp_path / "new.keys")
    with pytest.raises(SnapshotInvalid, match=r"is encrypted: key file .*old\.keys"):
        open_keys(store, "c1", "")
    assert open_keys(store, "c1", f"file:{tmp_path / 'new.keys'}").open(wrapped).key == cipher.key


def test_an_archive_cannot_make_the_command_run_a_program(store, tmp_path) -> None:
    program = tmp_path / "key"
    program.write_text(f"#!/bin/sh\necho >> {tmp_path / 'calls'}\ncat\n")
    program.chmod(0o700)
    StoredKey(store, "c1", f"command:{program}").open()
    (tmp_path / "calls").unlink()
    with pytest.raises(SnapshotInvalid, match="is run only if you name it"):
        open_keys(store, "c1", "")
    assert not (tmp_path / "calls").exists()


@pytest.mark.parametrize("has_id", [True, False], ids=["current", "0.3.0"])
def test_change_of_the_key_command_keeps_the_key_of_the_archive(tmp_path, has_id) -> None:
    store, name = RepositoryStore(DirectoryRepository(tmp_path)), key_object("c1")
    old, new = unauthenticated_command(1), unauthenticated_command(2)
    cipher, wrapped = StoredKey(store, "c1", old).open()[0].make()
    key = read_key(store, "c1")
    if not has_id:
        key = replace(key, id="")
        store.write(name, encode_object(name, key.encode()))
    with pytest.raises(SnapshotInvalid, match="is encrypted"):
        rewrap_key(store, "c1", key, new, [new])
    assert read_key(store, "c1") == key
    rewrap_key(store, "c1", key, new, [old, new])
    assert open_keys(store, "c1", new).open(wrapped).key == cipher.key


def test_primary_with_another_key_command_does_not_archive_with_a_wrong_key(tmp_path) -> None:
    store = RepositoryStore(DirectoryRepository(tmp_path))
    StoredKey(store, "c1", unauthenticated_command(1)).open()
    with pytest.raises(SnapshotInvalid, match="has returned another key"):
        StoredKey(store, "c1", unauthenticated_command(2)).open()
