"""Moves a slot with small and large values of all types while they are written. Every command also runs for
a slot that stays, which gives the expected replies and values."""

import random
from concurrent.futures import ThreadPoolExecutor

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from tests.support.programs import azimuth_json

pytestmark = pytest.mark.e2e

MOVING, STAYING = "{b}", "{c}"  # both in the first shard
LATER_MS = 1 << 42
ELEMENTS = {"small": 3, "medium": 40, "large": 5_000}
READS = {
    "list": ("LRANGE", 0, -1),
    "set": ("SMEMBERS",),
    "zset": ("ZRANGE", 0, -1, "WITHSCORES"),
    "hash": ("HGETALL",),
    "stream": ("XRANGE", "-", "+"),
    "string": ("GET",),
}


def run_for_both(client, commands):
    """Run `commands`, in which @ stands for the hash tag, for both slots, and compare the replies."""
    with client.pipeline() as pipeline:
        for tag in (MOVING, STAYING):
            for words in commands:
                pipeline.execute_command(
                    *(it.replace("@", tag) if isinstance(it, str) else it for it in words)
                )
        replies = pipeline.execute()
    pairs = zip(commands, replies, replies[len(commands) :], strict=False)
    assert not [
        words[:3] for words, moving, staying in pairs if moving != staying and words[0] != "XREADGROUP"
    ]


def load(client, rng):
    for size, count in ELEMENTS.items():
        for first in range(0, count, 100):
            values = [rng.randbytes(500).hex() for _ in range(min(count, 100))]
            fields = [word for at, value in enumerate(values, first) for word in (at, value)]
            commands = [("RPUSH", f"@list:{size}", *values), ("SADD", f"@set:{size}", *values)]
            commands += [("ZADD", f"@zset:{size}", *fields), ("HSET", f"@hash:{size}", *fields)]
            commands += [("APPEND", f"@string:{size}", "".join(values))]
            run_for_both(client, [*commands, ("XADD", f"@stream:{size}", f"1-{first}", *fields)])
        run_for_both(client, [("XGROUP CREATE", f"@stream:{size}", "group", 0)])


def random_writes(rng, number):
    size, other, field = rng.choice(list(ELEMENTS)), rng.choice(list(ELEMENTS)), f"f{rng.randrange(20)}"
    key = f"@{rng.choice(list(READS))}:{size}"
    choices = [
        [("RPUSH", f"@list:{size}", number)],
        [("LMOVE", f"@list:{size}", f"@list:{other}", "LEFT", "RIGHT")],
        [("SADD", f"@set:{size}", number), ("SMOVE", f"@set:{size}", f"@set:{other}", number)],
        [("ZINCRBY", f"@zset:{size}", 1, field)],
        [("ZRANGESTORE", "@zset:small", "@zset:large", 0, 2)],
        [("HINCRBY", f"@hash:{size}", field, 1)],
        [("HPEXPIREAT", f"@hash:{size}", LATER_MS + number, "FIELDS", 1, field)],
        [("HDEL", f"@hash:{size}", field)],
        [("SETRANGE", f"@string:{size}", number % 100, field)],
        [("XADD", f"@stream:{size}", "MINID", "~", 1, "LIMIT", 10, f"2-{number}", field, 1)],
        [("XREADGROUP", "GROUP", "group", field, "COUNT", 1, "STREAMS", f"@stream:{size}", ">")],
        [("PEXPIREAT", key, LATER_MS + number)],
        [("PERSIST", key)],
        [("INCR", f"@{field}")],
        [("UNLINK", f"@{field}")],
        [("SET", f"@brief:{number}", 1, "PX", 1 + number % 300)],
        [("HSETEX", f"@brief:{number}", "PX", 1 + number % 300, "FIELDS", 1, field, 1)],
    ]
    return rng.choice(choices)


def compare(client):
    fields = [f"f{number}" for number in range(20)]
    for size in ELEMENTS:
        for kind, (name, *options) in READS.items():
            run_for_both(client, [(name, f"@{kind}:{size}", *options), ("PEXPIRETIME", f"@{kind}:{size}")])
        times = ("HPEXPIRETIME", f"@hash:{size}", "FIELDS", len(fields), *fields)
        run_for_both(client, [times, ("XPENDING", f"@stream:{size}", "group")])
    run_for_both(client, [("GET", f"@{field}") for field in fields])


@pytest.mark.feature("operate/scaling")
def test_slot_with_large_values_moves_there_and_back_under_writes(make_cluster):
    cluster, rng, number = make_cluster(shards=2, replicas=0), random.Random(1), 0
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:
        load(client, rng)
        for tag in (MOVING, STAYING):
            client.restore(f"{tag}idle", 0, client.dump(f"{tag}set:small"), idletime=5_000)
        for to in ("0002", "0001"):
            move = pool.submit(azimuth_json, cluster, "slots", "move", str(key_slot(b"b")), "--to", to)
            while not move.done():
                number += 1
                for words in random_writes(rng, number):
                    run_for_both(client, [words])
            assert move.result()["moved"] == 1
            compare(client)
        assert client.object("idletime", f"{MOVING}idle") >= 5_000


def test_large_hash_with_expiring_fields_is_sent_once_while_it_is_written(make_cluster):
    cluster, rng, key, fields = make_cluster(shards=2, replicas=0), random.Random(1), f"{MOVING}hash", 20_000
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:
        expected = {str(field): rng.randbytes(150).hex() for field in range(fields)}
        client.hset(key, mapping=expected)
        client.execute_command("HPEXPIREAT", key, LATER_MS, "FIELDS", 1, "0")
        move = pool.submit(azimuth_json, cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")
        while not move.done():  # a few fields in each window of the comparison
            changes = {str(field): rng.randbytes(8).hex() for field in range(1, fields, 1_000)}
            client.hset(key, mapping=changes)
            expected |= changes
        assert move.result()["moved"] == 1
        assert client.hgetall(key) == expected
        calls = client.info("commandstats", target_nodes=client.get_node_from_key(key))["cmdstat_hset"][
            "calls"
        ]
    assert calls < fields // 4
