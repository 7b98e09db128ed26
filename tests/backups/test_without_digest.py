"""A snapshot without a digest can be verified and restored, and never reports a comparison that it lacks."""

from dataclasses import replace
from functools import partial

import pytest

from azimuth.cluster.backups.commands.catalog import fetched, load_set, no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.excluded_keys import without_excluded_keys
from azimuth.cluster.backups.commands.restore.new_cluster import Source
from azimuth.cluster.backups.commands.verify import verify_set
from azimuth.cluster.control.local.launcher import Launcher
from azimuth.cluster.proof_keys import PREFIX, TTL_S, with_checksum
from azimuth.cluster.shard.snapshot.manifest import NO_DIGEST
from tests.backups.restore.seeding import options, seed
from tests.backups.sample_snapshots import make_set, rewritten, write_piece

pytestmark = pytest.mark.process


@pytest.fixture
def digests(store, valkey, tmp_path):
    """Store the snapshot "it", whose first shard has no digest. Returns the true digests of both shards."""
    made = make_set(
        store, "it", valkey(), tmp_path, fill=lambda client: client.mset(dict.fromkeys("abcd", 1))
    )
    first, second = made.pieces
    rewritten(
        store, made, pieces=(replace(first, snapshot=replace(first.snapshot, digest=NO_DIGEST)), second)
    )
    return [piece.snapshot.digest for piece in made.pieces]


def test_verify_loads_the_file_and_reports_that_no_digest_was_compared(store, digests):
    verified = verify_set(store, "it", None, no_report)
    assert [(each.digest, each.digest_compared) for each in verified] == [
        *zip(digests, (False, True), strict=True)
    ]


@pytest.mark.parametrize("shards", [2, 3])
def test_restore_computes_the_missing_digest(store, digests, tmp_path, shards):
    sources = [
        Source("it", 0, partial(fetched, store, "it", piece), piece.snapshot)
        for piece in load_set(store, "it").pieces
    ]
    files = seed(Launcher(tmp_path / "new"), options(shards), *sources)
    assert sum(keys for file in files for keys, _ in file.counts.values()) == 4
    assert all(file.manifest.has_digest for file in files)
    assert shards != 2 or [file.manifest.digest for file in files] == digests


def test_removing_proof_keys_invents_no_digest(valkey, tmp_path):
    server, path = valkey(), tmp_path / "0001.rdb"
    server.client.set("mine", 1)
    server.client.set(with_checksum(f"{PREFIX}0a0a0a-0001-1:string:0:1"), 1, ex=TTL_S)
    taken = replace(write_piece(server, path, "0001", ("0-16383",)), digest=NO_DIGEST)
    filtered, _ = without_excluded_keys(taken, DataFile(path))
    assert filtered.size < taken.size and not filtered.has_digest
