"""Moves large values between real nodes, also those that need a second pass over the snapshot."""

import random
from concurrent.futures import ThreadPoolExecutor, wait

import pytest

from azimuth.cluster.shard.routing.slots import key_slot
from tests.rdb.samples import ENGINES
from tests.support import modules
from tests.support.programs import azimuth_json

pytestmark = [pytest.mark.e2e, modules.needs_modules]

CHUNK_BYTES, CHUNKS = 1 << 20, 66


def test_trimmed_stream_and_bloom_filter_above_64_mb_move_exactly(make_cluster):
    cluster, rng = make_cluster(shards=2, replicas=0, modules=(modules.BLOOM,)), random.Random(1)
    with cluster.client() as client:
        run = client.execute_command
        run("BF.RESERVE", "{b}filter", 0.25, 200_000_000, "NONSCALING")
        for number in range(1, CHUNKS + 1):
            run("BF.LOADCHUNK", "{b}filter", 1 + number * CHUNK_BYTES, rng.randbytes(CHUNK_BYTES))
            client.xadd("{b}stream", {"field": rng.randbytes(50_000).hex()})
        client.xgroup_create("{b}stream", "group", id="0")
        client.xreadgroup("group", "consumer", {"{b}stream": ">"}, count=5)
        client.xtrim("{b}stream", CHUNKS - 3, approximate=False)

        def read():
            groups = client.xinfo_stream("{b}stream", full=True)["groups"]
            return groups, client.xlen("{b}stream"), run("BF.MEXISTS", "{b}filter", *range(2000))

        before = read()
        assert azimuth_json(cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")["moved"] == 1
        assert read() == before and any(before[2])


def test_document_above_64_mb_reaches_the_replicas_while_it_is_written(make_cluster):
    cluster, rng = make_cluster(shards=2, modules=(modules.JSON,)), random.Random(1)
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:
        run = client.execute_command
        run("JSON.SET", "{b}document", "$", '{"count":0,"texts":[]}')
        for _ in range(CHUNKS + 10):
            run("JSON.ARRAPPEND", "{b}document", ".texts", f'"{rng.randbytes(CHUNK_BYTES // 2).hex()}"')
        client.expire("{b}document", 3600)
        last, count = run("JSON.GET", "{b}document", ".texts[-1]"), 0
        move = pool.submit(azimuth_json, cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")
        while not wait([move], timeout=0.05).done:
            run("JSON.NUMINCRBY", "{b}document", ".count", 1)
            count += 1
        assert move.result()["moved"] == 1
        cluster.assert_replicas_agree()
        cluster.launcher.kill([cluster.primary("0002")])
        assert int(cluster.try_until_acked(client, "JSON.GET", "{b}document", ".count")) == count
        assert run("JSON.GET", "{b}document", ".texts[-1]") == last and client.ttl("{b}document") > 0


@pytest.mark.feature("operate/scaling")
def test_values_whose_first_elements_are_short_are_not_read_in_one_reply(make_cluster):
    cluster = make_cluster(shards=2, replicas=0)
    with cluster.client() as client:
        client.eval("for _ = 1, 1000 do redis.call('XADD', KEYS[1], '*', 'f', 1) end", 1, "{b}jobs")
        client.rpush("{b}compressible", *range(30_000))
        for _ in range(30):
            client.rpush("{b}compressible", bytes(800_000))
            client.xadd("{b}jobs", {field: random.randbytes(4_000) for field in range(200)})
        source = client.get_node_from_key("{b}jobs")
        assert azimuth_json(cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")["moved"] == 1
        calls = client.info("commandstats", target_nodes=source)
        assert not calls.keys() & {"cmdstat_dump", "cmdstat_lrange"} and calls["cmdstat_xrange"]["calls"] > 2
        assert client.xlen("{b}jobs") == 1_030 and client.llen("{b}compressible") == 30_030


@pytest.mark.parametrize("kind", ENGINES)
def test_large_values_of_each_type_pass_the_comparison_while_they_are_written(make_cluster, kind):
    engine = ENGINES[kind]() or pytest.skip(f"{kind} is not installed")
    cluster, rng = make_cluster(shards=2, replicas=0, engine=engine), random.Random(1)
    with cluster.client() as client, ThreadPoolExecutor(1) as pool:

        def add(prefix, count):
            names = [rng.randbytes(500).hex() for _ in range(count)]
            client.append(f"{prefix}string", "".join(names))
            client.lpush(f"{prefix}list", *names)
            client.sadd(f"{prefix}set", *names)
            client.zadd(f"{prefix}zset", {name: rng.choice([-0.0, rng.random()]) for name in names})
            client.xadd(f"{prefix}stream", dict.fromkeys(names, 1))
            for key in (f"{prefix}hash", f"{prefix}expiring"):
                client.hset(key, mapping=dict.fromkeys(names, 1))
                client.hincrby(key, "counter")
            client.hpexpire(f"{prefix}expiring", rng.randrange(1, 20_000), names[0])

        add("{b}unwritten-", 500)
        for _ in range(10):
            add("{b}", 500)
        move = pool.submit(azimuth_json, cluster, "slots", "move", str(key_slot(b"b")), "--to", "0002")
        length = 5_000
        while not move.done():
            add("{b}", 1)
            length += 1
        assert move.result()["moved"] == 1
        assert client.llen("{b}list") == client.scard("{b}set") == client.zcard("{b}zset") == length
