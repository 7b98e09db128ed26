"""Building a shard's data file from several source files. No node is started."""

from functools import partial

import pytest

from azimuth.cluster.access.acl import Access
from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import new_cluster, run
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed
from azimuth.cluster.control.local import up
from azimuth.cluster.control.local.launcher import Launcher
from tests.rdb.samples import rdb_file, record, strings

pytestmark = pytest.mark.process


@pytest.fixture
def seed_two_files(tmp_path, monkeypatch):
    """Return a function that seeds a plain cluster from two files with keys in databases 0 and 2."""
    monkeypatch.setattr(up, "check_ports_free", lambda config: None)
    monkeypatch.setattr(up, "try_engine", lambda *args, **options: None)
    monkeypatch.setattr(Launcher, "saved_config", up.plan(up.UpOptions(plain=True)))
    launcher, sources = Launcher(tmp_path), []
    if not new_cluster.can_seed(launcher):
        pytest.skip("needs Valkey 9")
    for name in "ab":
        key = record(0, name.encode(), strings(b"v"))
        (tmp_path / name).write_bytes(rdb_file(11, key, b"\xfe\2", key))
        sources.append(run.file_source(tmp_path / name))
    return partial(
        new_cluster.seed, launcher, sources, partial(run.inspect_file, plain=True), no_report, Access()
    )


def test_several_files_with_several_databases_are_merged(seed_two_files):
    files, _ = seed_two_files()
    assert files["0001"].counts == {0: (2, 0), 2: (2, 0)}


def test_key_that_is_lost_in_the_merge_is_an_error(seed_two_files, monkeypatch):
    distribute = new_cluster.Seeding._distribute

    def without_the_first_batch(self, batches, number):
        distribute(self, list(batches)[1:], number)

    monkeypatch.setattr(new_cluster.Seeding, "_distribute", without_the_first_batch)
    with pytest.raises(RestoreFailed, match="than their source"):
        seed_two_files()
