"""An encrypted snapshot on a machine that has its master key at another path, and no cluster."""

import json

import pytest
from click.testing import CliRunner

from azimuth.cli.commands import cli
from azimuth.cluster.backups.commands.catalog import copy_set, no_report
from azimuth.cluster.system.security.master_keys import FileProvider
from tests.backups.sample_snapshots import make_set

pytestmark = pytest.mark.process


@pytest.fixture
def run(store, valkey, tmp_path, monkeypatch):
    """Return a function that runs `azimuth snapshot` on the snapshot, whose key is now in `moved.keys`."""
    monkeypatch.chdir(tmp_path)
    FileProvider(tmp_path / "old.keys").create()
    make_set(store, "plain", valkey(), tmp_path, shards=1, fill=lambda client: client.set("k", "v"))
    copy_set(store, "plain", store, "it", no_report, encryption=f"file:{tmp_path / 'old.keys'}")
    (tmp_path / "old.keys").rename(tmp_path / "moved.keys")
    return lambda command, *words: CliRunner().invoke(
        cli, ["snapshot", command, "it", "--store", store.location, *words]
    )


def output_of(result):
    return f"{result.output} {result.exception}"


def test_verify_takes_the_key_from_its_option(run):
    assert "name its master key with --key" in output_of(run("verify"))
    assert "snapshot it is whole" in run("verify", "--key", "file:moved.keys").output


def test_verify_counts_a_single_key_in_the_singular(run):
    assert "shard 0001: 1 key, " in run("verify", "--key", "file:moved.keys").output


def test_restore_takes_the_key_from_the_option_of_the_new_cluster(run):
    words = ["restore", "--dir", "new", "--dry-run"]
    assert "name its master key with --encrypt" in output_of(run(*words))
    assert run(*words, "--encrypt", "file:moved.keys").exit_code == 0


def test_restore_keeps_the_encryption_unless_an_option_drops_it(run, tmp_path):
    (tmp_path / "moved.keys").rename(tmp_path / "old.keys")
    words = ["restore", "--dir", "new", "--dry-run", "--json"]
    assert json.loads(run(*words).stdout)["kept"] == ["encryption"]
    assert json.loads(run(*words, "--without", "encryption").stdout)["kept"] == []
