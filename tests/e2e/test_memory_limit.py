"""A shard whose nodes each run in a memory cgroup, full to the default `maxmemory` and under load."""

import random
from contextlib import suppress

import pytest
import redis

from azimuth.cluster.control.local.up import down
from azimuth.cluster.system.config import SnapshotSettings
from tests.e2e.small_logs import NODES, SmallLogs
from tests.support.cgroups import memory_cgroups, oom_kills, parent_cgroup, start_in_cgroup
from tests.support.programs import azimuth_json

pytestmark = [
    pytest.mark.e2e,
    pytest.mark.nightly,
    pytest.mark.skipif(
        parent_cgroup() is None, reason="needs a writable memory cgroup in AZIMUTH_TEST_CGROUP"
    ),
]
LIMIT_BYTES = 768 << 20
VALUE_BYTES = 4000
BATCH = 250


@pytest.fixture
def cgroups():
    with memory_cgroups(NODES, LIMIT_BYTES) as made:
        yield made


def write(client, numbers, value):
    """Set the keys with these `numbers`. Returns whether the memory was full."""
    pipe = client.pipeline(transaction=False)
    for number in numbers:
        pipe.set(f"key:{number}", value)
    with suppress(redis.ConnectionError):
        return any(isinstance(it, redis.OutOfMemoryError) for it in pipe.execute(raise_on_error=False))
    return False


def test_full_shard_under_load_keeps_taking_snapshots_and_no_process_is_killed(cgroups, tmp_path):
    chance, defaults = random.Random(1), SnapshotSettings()
    settings = {"log_bytes": defaults.log_bytes, "size_fraction": defaults.size_fraction}
    with SmallLogs(tmp_path / "c", plain=True, **settings) as cluster:
        down(cluster.launcher)
        for node, cgroup in cgroups.items():
            start_in_cgroup(cluster.launcher, node, cgroup)
        cluster.launcher.wait_serving()
        keys = 0
        with cluster.node_client(cluster.primary()) as client:
            maxmemory = client.info("memory")["maxmemory"]
            assert LIMIT_BYTES * 0.4 < maxmemory < LIMIT_BYTES
            while not write(client, range(keys, keys + BATCH), chance.randbytes(VALUE_BYTES)):
                keys += BATCH
            assert keys * VALUE_BYTES > maxmemory * 0.8
            keys -= 4 * BATCH  # so that overwriting is not refused
            client.delete(*(f"key:{number}" for number in range(keys, keys + 5 * BATCH)))
            offset = client.info("replication")["master_repl_offset"]
            while any(cluster.counters(node).get("snapshot_offset", 0) <= offset for node in NODES):
                assert client.info("replication")["master_repl_offset"] < offset + 20 * maxmemory
                for _ in range(20):
                    write(client, chance.sample(range(keys), BATCH), chance.randbytes(VALUE_BYTES))
        assert azimuth_json(cluster, "snapshot", "create", "full")["shards_without_digest"] == []
        (verified,) = azimuth_json(cluster, "snapshot", "verify", "full")["shards"]
        assert (verified["keys"], verified["digest_compared"]) == (keys, True)
        assert verified["digest"] == cluster.digest()
        assert [oom_kills(cgroup) for cgroup in cgroups.values()] == [0, 0, 0]
        assert [cluster.counters(node)["engine_deaths"] for node in NODES] == [0, 0, 0]
