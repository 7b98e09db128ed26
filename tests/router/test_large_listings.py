"""A router merges the replies to KEYS in several turns of its event loop, and keeps the order of replies."""

from azimuth.cluster.front.clients.memory_meter import FlowControl, MemoryMeter
from azimuth.cluster.front.clients.work_budget import Turns
from azimuth.cluster.front.protocol.resp import encode_array, encode_bulk
from azimuth.cluster.router import merged_replies
from tests.router.router_world import WorldRouter


def array(numbers):
    return encode_array([encode_bulk(b"key\r\n%d" % number) for number in numbers])


def test_union_reads_a_limited_number_of_elements_in_each_turn(monkeypatch):
    monkeypatch.setattr(merged_replies, "ELEMENTS_PER_TURN_MAX", 10)
    soon, resumed, memory = [], [], MemoryMeter(lambda: None, FlowControl())
    union = merged_replies.Union(Turns(soon.append, lambda size: None), memory)
    replies = [array(range(25)), array([]), array(range(20, 40))]
    for reply in replies:
        while not union.maybe_add(reply, lambda: resumed.append(True)):
            assert not union.maybe_add(reply, lambda: resumed.append(False)), "it waits for its turn"
            soon.pop()()
    assert memory.reply_bytes == 40 * merged_replies.DIGEST_BYTES
    assert resumed == [True] * 3 and union.merge(replies) == array(range(40))
    assert memory.reply_bytes == 0


def test_replies_behind_a_large_listing_wait_for_it(world, monkeypatch):
    monkeypatch.setattr(merged_replies, "ELEMENTS_PER_TURN_MAX", 2)
    client, names = WorldRouter(world).client(), [b"key%d" % number for number in range(30)]
    client.pipeline(*[("SET", name, name) for name in names])
    found, value, pong, none = client.pipeline(("KEYS", "*"), ("GET", "key1"), ("PING",), ("KEYS", "none"))
    assert (sorted(found), value, pong, none) == (sorted(names), b"key1", b"PONG", [])
