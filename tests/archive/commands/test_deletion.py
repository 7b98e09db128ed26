"""Commands check a log archive before they delete it or its shard. The nodes run in memory."""

from contextlib import nullcontext
from functools import partial
from types import SimpleNamespace

import pytest

from azimuth.cli.snapshot.archive import maybe_delete_archive
from azimuth.cluster.archive.catalog import Catalog
from azimuth.cluster.archive.commands import deletion
from azimuth.cluster.archive.commands.store import RepositoryStore
from azimuth.cluster.backups.commands.store import DirectoryRepository
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.runtime.memory.limits import MemoryPool
from azimuth.cluster.system.config import ClusterConfig, save
from tests.node.archiving import archive_to, write
from tests.node.forming_world import SECOND, FormingWorld


@pytest.fixture
def archived(tmp_path):
    """Return a world, the store to which it archives, and the archive's generation."""
    world, store = FormingWorld(), DirectoryRepository(tmp_path / "snapshots")
    store.adopt()
    archive_to(RepositoryStore(store), world)
    write(world, "saved")
    world.run(3 * SECOND)
    (generation,) = Catalog(RepositoryStore(store), world.topology.cluster_id).shards["0001"]
    return world, store, generation


@pytest.mark.parametrize(("is_running", "ahead_ms"), [(True, 0), (True, -9000), (False, 0), (False, 1 << 40)])
def test_archive_of_another_cluster_is_deleted_only_if_that_has_stopped(
    archived, tmp_path, monkeypatch, is_running, ahead_ms
):
    world, store, generation = archived
    name, now_ms = f"archive.{world.topology.cluster_id}", generation.max_ms - ahead_ms

    def sleep(seconds):
        nonlocal now_ms
        now_ms += int(seconds * 1000)
        if is_running:
            world.run(int(seconds * SECOND))

    monkeypatch.setattr(deletion, "time", SimpleNamespace(time_ns=lambda: now_ms * 1_000_000, sleep=sleep))
    with pytest.raises(ConfigError, match="is writing") if is_running else nullcontext():
        maybe_delete_archive(store, name, Launcher(tmp_path / "elsewhere"), as_json=False)
    assert (name in store.folders("")) == is_running


@pytest.mark.process
def test_verification_of_a_shard_finds_a_damaged_segment_and_a_missing_base(archived, tmp_path, monkeypatch):
    world, store, generation = archived
    save(ClusterConfig(world.topology), tmp_path / "cluster.toml")
    monkeypatch.setattr(deletion, "check_engine", lambda _: "model 9.1.0")
    verify = partial(deletion.verify_shard, tmp_path / "cluster.toml", store.location, "")
    segment = tmp_path / "snapshots" / generation.tail.name
    assert verify("0001", generation.max_ms)
    segment.write_bytes(segment.read_bytes().replace(b"saved", b"other"))
    with pytest.raises(AzimuthError, match=segment.name):
        verify("0001", generation.max_ms)
    store.delete_many([generation.bases[0].name])
    with pytest.raises(AzimuthError, match="lacks a base snapshot"):
        verify("0001", generation.max_ms)


@pytest.mark.process
@pytest.mark.nightly
def test_verification_ends_its_engine_and_compares_checksums_if_memory_is_low(
    archived, tmp_path, monkeypatch
):
    world, store, generation = archived
    save(ClusterConfig(world.topology), tmp_path / "cluster.toml")

    def replay_into(client, reader, end, on_bytes):
        on_bytes(1)
        pytest.fail("the replay has continued")

    monkeypatch.setattr(deletion, "check_engine", lambda _: "model 9.1.0")
    monkeypatch.setattr(deletion, "replay_into", replay_into)
    monkeypatch.setattr(deletion, "anonymous_bytes", lambda pid: 1 << 29)
    monkeypatch.setattr(deletion, "memory_pools", lambda: [MemoryPool("pod", 1 << 30, 1 << 20)])
    verify = partial(deletion.verify_shard, tmp_path / "cluster.toml", store.location, "")
    assert not verify("0001", generation.max_ms)
    segment = tmp_path / "snapshots" / generation.tail.name
    segment.write_bytes(segment.read_bytes().replace(b"saved", b"other"))
    with pytest.raises(AzimuthError, match=segment.name):
        verify("0001", generation.max_ms)
