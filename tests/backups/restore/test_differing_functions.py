"""A snapshot whose shards have different function libraries is restored with those of its first shard."""

import pytest

from azimuth.cluster.backups.commands import verify
from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore import new_cluster, run
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.backups.profile import ClusterProfile
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.control.local.up import plan
from azimuth.cluster.errors import SnapshotInvalid
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups import sample_snapshots
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.backups.real_clusters import snapshot_json
from tests.backups.restore.seeding import options
from tests.backups.stock_server import LIBRARY

pytestmark = pytest.mark.process

CHANGES = {"replaced": (LIBRARY, LIBRARY + " "), "added": (None, LIBRARY), "deleted": (LIBRARY, None)}


@pytest.fixture(params=CHANGES)
def functions(request, store, valkey, tmp_path, monkeypatch):
    """Store the snapshot "it" of two shards with four keys, and return the libraries of its first shard."""
    codes, write_piece = CHANGES[request.param], sample_snapshots.write_piece

    def write_with_library(server, path, shard, slots):
        server.client.function_flush()
        if code := codes[int(shard) - 1]:
            server.client.function_load(code)
        return write_piece(server, path, shard, slots)

    monkeypatch.setattr(sample_snapshots, "write_piece", write_with_library)
    sample_snapshots.make_set(
        store, "it", valkey(), tmp_path, fill=lambda it: it.mset(dict.fromkeys("abcd", 1))
    )
    return {"mylib": codes[0].encode()} if codes[0] else {}


def assert_hold(paths, functions):
    keys = 0
    for path in paths:
        with loaded(find_engine(None), DataFile(path), "it") as scratch:
            assert scratch.functions() == functions
            keys += scratch.key_count()
    assert keys == 4


@pytest.mark.parametrize("shards", [1, 2])
def test_new_cluster_gets_the_first_shards_libraries(functions, store, tmp_path, shards):
    launcher = Launcher(tmp_path / "new")
    launcher.create(plan(options(shards)))
    run.seed_set(store, "it", launcher, no_report, ClusterProfile())
    assert_hold(launcher.directory.rglob("*-001/**/*.rdb"), functions)


def test_key_by_key_restore_and_export_get_the_first_shards_libraries(
    functions, store, valkey, tmp_path, monkeypatch
):
    server = valkey("target")
    use_as_cluster(server, monkeypatch)
    with run.Target(fake_launcher(tmp_path, tmp_path)) as target:
        run.fill(target, run.snapshot_sources(store, "it", (), no_report), run.Restored(), no_report)
    server.client.save()
    assert_hold([server.directory / "dump.rdb"], functions)
    snapshot_json("export", "it", "--store", store.location, "--to", tmp_path / "rdb")
    assert_hold((tmp_path / "rdb").iterdir(), functions)


def test_verify_fails_where_the_restore_would(functions, store, monkeypatch):
    assert sum(each.keys for each in verify.verify_set(store, "it", None, no_report)) == 4
    first, second = run.snapshot_sources(store, "it", (), no_report)
    for sources in ([first], [first, second, second]):
        with pytest.raises(SnapshotInvalid, match="slot"):
            new_cluster.backup_sources("it", sources)
    monkeypatch.setattr(new_cluster, "checked_pieces", lambda file, crc: ())
    with pytest.raises(run.RestoreFailed, match="than their source"):
        verify.verify_set(store, "it", None, no_report)
