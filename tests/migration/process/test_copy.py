"""The decoder of a full copy, with a file from a stock server."""

from pathlib import Path

import pytest

from azimuth.cluster.migration.process.copy import BATCH_BYTES, LARGE_STREAM_OMISSION, CopyDecoder
from tests.rdb.samples import lengths, rdb_file, record, strings
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary


@pytest.mark.process
def test_consumers_of_a_large_stream_are_reported_as_incomplete():
    with source_server(valkey_binary(), "--rdbcompression", "no") as server:
        client = server.client
        for key, count in (("small", 1), ("large", 5)):
            for _ in range(count):
                client.xadd(key, {"field": bytes(1 << 20)})
            client.xgroup_create(key, "group", "0")
            client.xgroup_createconsumer(key, "group", "consumer")
        client.save()
        file = (Path(client.config_get("dir")["dir"]) / "dump.rdb").read_bytes()
    for wanted, omissions in ((b"small", []), (b"large", [LARGE_STREAM_OMISSION])):
        decoder = CopyDecoder(wanted.__eq__, ())
        assert {command.key for batch in decoder.feed(file) for command in batch} == {wanted}
        decoder.finish()
        assert (decoder.keys, decoder.omissions) == (2, omissions)


def test_batch_of_short_elements_has_a_bounded_number_of_arguments():
    count = 150_000
    file = rdb_file(
        9, record(1, b"list", lengths(count + 1) + strings(b"1") * count + strings(bytes(4 << 20)))
    )
    sizes = [sum(len(it.words) for it in batch) for batch in CopyDecoder(bool, ()).feed(file)]
    assert sum(sizes) > count and max(sizes) < BATCH_BYTES // 4
