"""A restore into a running cluster that is killed: status, snapshots and the archive show the mark."""

import pytest

from azimuth.cluster.backups.commands.restore.mark import as_only_restore
from azimuth.cluster.migration.completeness import UNFINISHED_RESTORE
from tests.e2e.point_in_time import pass_a_second
from tests.support.killed_restore import kill_restore
from tests.support.migration import Migration
from tests.support.programs import azimuth, azimuth_json, refusal
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
KEYS = 10_000  # more than one batch


@pytest.fixture
def rdb():
    with source_server(valkey_binary()) as server:
        server.client.mset({f"key:{number}": number for number in range(KEYS)})
        server.client.save()
        yield f"{server.client.config_get('dir')['dir']}/dump.rdb"


@pytest.mark.parametrize("step", ["keys", "files"])
def test_killed_import_is_marked_everywhere_until_it_is_repeated(step, rdb, make_cluster, short_path):
    cluster = make_cluster(plain=True, archive_days=1, store=str(short_path / "store"))
    cluster.wait_caught_up()
    kill_restore(cluster.launcher.directory, step, "import", rdb)
    assert 0 < Migration(cluster).primary_client().dbsize() <= KEYS - (step == "keys")
    marked_time = pass_a_second()
    azimuth(cluster, "failover", "0001")

    status = azimuth(cluster, "status")
    assert "has not finished" in " ".join(status.split()) and "refused" not in status
    assert status.startswith("degraded: ") and "backups do not verify" in cluster.overview()["reason"]
    assert azimuth_json(cluster, "snapshot", "create", "partial")["incomplete_data"] == UNFINISHED_RESTORE
    assert UNFINISHED_RESTORE in refusal(cluster, "snapshot", "verify", "--to-time", marked_time)

    Migration(cluster).primary_client().flushall()
    assert azimuth_json(cluster, "snapshot", "import", rdb)["keys"] == KEYS
    assert "replication" not in cluster.overview()
    assert azimuth_json(cluster, "replication", "status")["state"] == "none"
    assert azimuth_json(cluster, "snapshot", "create", "whole")["incomplete_data"] is None
    azimuth(cluster, "down")
    assert azimuth_json(cluster, "snapshot", "verify", "--to-time", "latest")["shards"][0]["keys"] == KEYS
    assert UNFINISHED_RESTORE in refusal(cluster, "snapshot", "verify", "--to-time", marked_time)


def test_import_is_refused_and_marks_nothing_while_another_runs(rdb, make_cluster):
    cluster = make_cluster(plain=True)
    with as_only_restore(cluster.launcher):
        assert "another restore or import" in refusal(cluster, "snapshot", "import", rdb)
    assert "replication" not in cluster.overview()
    assert azimuth_json(cluster, "snapshot", "import", rdb)["keys"] == KEYS
