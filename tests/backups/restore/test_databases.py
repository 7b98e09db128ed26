"""Tests of restoring several databases into a plain cluster. A stock server stands in for the cluster."""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.data_files import DataFile
from azimuth.cluster.backups.commands.restore import run
from azimuth.cluster.backups.commands.scratch_engine import loaded
from azimuth.cluster.errors import AzimuthError, ConfigError
from azimuth.cluster.system.valkey.binary import find_engine
from tests.backups.fake_cluster import COMMAND_BYTES_MAX, fake_launcher, use_as_cluster
from tests.backups.stock_server import Valkey, connect, fill_with_everything

pytestmark = pytest.mark.process


def client_of(server: Valkey, database: int) -> Any:
    return connect(unix_socket_path=str(server.door), db=database)


@pytest.fixture
def source(valkey: Callable[..., Valkey]) -> Valkey:
    server = valkey("source")
    for database in (0, 3, 15):
        client = client_of(server, database)
        client.set("k", f"of {database}")
        client.set("large", f"{database}" * COMMAND_BYTES_MAX)
        client.set("passing", database, px=60_000_000)
    fill_with_everything(client_of(server, 3))
    server.client.save()
    return server


def fill(target: Valkey, source: Valkey, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    use_as_cluster(target, monkeypatch)
    launcher = fake_launcher(tmp_path, tmp_path / "elsewhere", COMMAND_BYTES_MAX, plain=True)
    with run.Target(launcher) as place:
        done = run.Restored()
        run.fill(place, [run.file_source(source.directory / "dump.rdb")], done, no_report)
    assert done.keys == sum(said["keys"] for said in source.client.info("keyspace").values())


def test_every_key_is_restored_to_its_database(
    source: Valkey, valkey: Callable[..., Valkey], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = valkey("target")
    fill(target, source, tmp_path, monkeypatch)
    ours, theirs = target.client, source.client
    assert ours.info("keyspace").keys() == {"db0", "db3", "db15"}
    assert ours.execute_command("DEBUG", "DIGEST") == theirs.execute_command("DEBUG", "DIGEST")
    with pytest.raises(AzimuthError, match=r"the cluster is not empty: shard 0001 holds [\d,]+ keys"):
        fill(target, source, tmp_path, monkeypatch)


def test_failed_restore_removes_its_keys_from_all_databases(
    source: Valkey, valkey: Callable[..., Valkey], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    target = valkey("target")
    monkeypatch.setattr(run, "_finish", Mock(side_effect=run.RestoreFailed("at the end")))
    with pytest.raises(run.RestoreFailed, match="at the end"):
        fill(target, source, tmp_path, monkeypatch)
    assert target.client.info("keyspace") == {}


def test_sharded_cluster_refuses_a_file_with_other_databases(source: Valkey) -> None:
    rdb = DataFile(source.directory / "dump.rdb")
    with (
        loaded(find_engine(None), rdb, "it") as scratch,
        pytest.raises(ConfigError, match="keys in db3, db15;"),
    ):
        run.check_databases(scratch, "it", plain=False)
