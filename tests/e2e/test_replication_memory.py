"""A node's memory does not grow with the data that it copies from a source, or with its lag."""

import random

import psutil
import pytest
import redis

from tests.support.peak_memory import peak_bytes
from tests.support.programs import run_azimuth
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary

pytestmark = pytest.mark.process

VALUE_BYTES = 10_000
COPIED_KEYS, LIST_ELEMENTS, STREAMED_KEYS = 60_000, 20_000, 30_000  # 1.1 GB together
NODE_BYTES_MAX = 300 << 20


def write(client, count, command):
    value = random.Random(count).randbytes(VALUE_BYTES)  # not compressible
    for first in range(0, count, 1000):
        with client.pipeline(transaction=False) as pipeline:
            for number in range(first, first + 1000):
                pipeline.execute_command(*command(number), value)
            pipeline.execute()


@pytest.mark.e2e
@pytest.mark.skipif(not psutil.LINUX or psutil.virtual_memory().available < 10 << 30, reason="needs 10 GB")
def test_gigabyte_is_migrated_in_bounded_memory(make_cluster):
    cluster = make_cluster(shards=1, replicas=1)
    directory = cluster.launcher.directory
    options = ("--client-output-buffer-limit", "replica 0 0 0", "--rdbcompression", "no")
    with source_server(valkey_binary(), *options, "--repl-backlog-size", "512mb") as server:
        write(server.client, COPIED_KEYS, lambda number: ("SET", f"copied:{number}"))
        write(server.client, LIST_ELEMENTS, lambda number: ("RPUSH", "list"))
        run_azimuth(directory, "replication", "start", server.url).check_returncode()
        # These writes wait at the source until the copy is complete, and then arrive at once.
        write(server.client, STREAMED_KEYS, lambda number: ("SET", f"streamed:{number}"))
        done = run_azimuth(directory, "replication", "promote")
        assert done.returncode == 0, done.stderr
        with redis.Redis(*cluster.address(cluster.primary())) as target:
            assert target.dbsize() == COPIED_KEYS + 1 + STREAMED_KEYS
            assert target.llen("list") == LIST_ELEMENTS
            for key in ("copied:0", f"streamed:{STREAMED_KEYS - 1}"):
                assert target.get(key) == server.client.get(key)
    peaks = {node: peak_bytes(process.pid) for node, process in cluster.launcher.running().items()}
    print({node: f"{peak >> 20} MB" for node, peak in peaks.items()})
    assert len(peaks) == 3
    assert max(peaks.values()) < NODE_BYTES_MAX, peaks
