"""The move of a key whose DUMP arrives from the engine in several reads. Whole nodes on virtual time."""

import pytest

from azimuth.cluster.runtime.net.codec import decode_message, encode_message
from azimuth.cluster.sim.model.engine import ModelEngine
from tests.node.sharded_world import FIRST, SECOND_SHARD, key_of, move, with_shards
from tests.support.node_world import World

pytestmark = pytest.mark.nightly

READ_BYTES = 256 << 10


def test_key_of_more_than_one_megabyte_moves(monkeypatch: pytest.MonkeyPatch) -> None:
    """Such a reply is a bytearray, which protobuf rejects. So the messages are encoded, as on a network."""
    open_lane, deliver = ModelEngine.open_lane, World.deliver

    def open_with_short_reads(engine, on_data, on_closed):
        def on_reply(data):
            for at in range(0, len(data), READ_BYTES):
                on_data(data[at : at + READ_BYTES])

        return open_lane(engine, on_reply, on_closed)

    def deliver_encoded(world, sender, to, message):
        deliver(world, sender, to, decode_message(encode_message(message)))

    monkeypatch.setattr(ModelEngine, "open_lane", open_with_short_reads)
    world, value = with_shards(), b"v" * (5 * READ_BYTES)
    key = key_of(world, FIRST)
    assert world.client(world.primary(FIRST)).call("SET", key, value) == b"OK"
    monkeypatch.setattr(World, "deliver", deliver_encoded)
    move(world, key, FIRST, SECOND_SHARD)
    assert world.client(world.primary(SECOND_SHARD)).call("GET", key) == value
