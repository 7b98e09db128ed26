"""The import of a real server's data directory into a running cluster."""

import pytest
import redis

from tests.support.programs import run_azimuth
from tests.support.source_servers import assert_equal_data, fill, source_server
from tests.support.stock_engine import valkey_binary

pytestmark = pytest.mark.e2e


def test_directory_with_append_only_files_is_refused_and_the_advice_brings_all_keys(make_cluster):
    cluster = make_cluster(plain=True)
    with source_server(valkey_binary(), "--appendonly", "yes") as server:
        directory = server.client.config_get("dir")["dir"]
        server.client.save()
        fill(server.client, 10)
        refused = run_azimuth(cluster.launcher.directory, "snapshot", "import", directory)
        assert refused.returncode == 1 and "run SAVE" in refused.stderr
        server.client.save()
        done = run_azimuth(cluster.launcher.directory, "snapshot", "import", f"{directory}/dump.rdb")
        assert done.returncode == 0, done.stderr
        with redis.Redis(*cluster.address(cluster.primary())) as target:
            assert_equal_data([server.client], [target])
