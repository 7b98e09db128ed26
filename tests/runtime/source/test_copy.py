"""The decoder of a full copy, with a file from a stock server."""

from pathlib import Path

from azimuth.cluster.runtime.source.copy import LARGE_STREAM_OMISSION, CopyDecoder
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary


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
