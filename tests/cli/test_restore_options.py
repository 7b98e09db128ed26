"""The number of shards that `snapshot restore` chooses for a new cluster."""

import json
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cli.snapshot import restore
from azimuth.cluster.backups.commands import catalog, needed_modules


@pytest.mark.parametrize(("options", "shards"), [([], 4), (["--plain"], 1), (["--shards", "2"], 2)])
def test_new_cluster_has_the_shards_of_the_snapshot_unless_it_is_plain(
    options, shards, tmp_path, monkeypatch
):
    found = SimpleNamespace(
        pieces=[SimpleNamespace(snapshot=None)] * 4,
        size=0,
        incomplete="",
        key=None,
        name="nightly",
        profile=None,
    )
    monkeypatch.setattr(restore, "store_with", lambda *_: None)
    monkeypatch.setattr(catalog, "load_set", lambda *_: found)
    monkeypatch.setattr(catalog, "check_present", lambda *_: None)
    monkeypatch.setattr(needed_modules, "needed_by", lambda _: ())
    words = ["snapshot", "restore", "nightly", "--dir", str(tmp_path), "--dry-run", "--json", *options]
    assert json.loads(CliRunner().invoke(cli, words).stdout)["shards"] == shards
