"""`azimuth top` and the slow log name the keys and the clients behind a load, on real nodes."""

import hashlib
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest
import redis

from azimuth.cluster.access.operations import change_access
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.live.router import TemporaryRouter
from tests.e2e.plain_clients import plain_client
from tests.support.programs import azimuth, azimuth_json, refusal
from tests.support.stock_engine import Connection
from tests.support.waiting import DEADLINE_S

pytestmark = pytest.mark.e2e

KEYS = 6_000
BUSY = "local at = os.clock() while os.clock() < at + ARGV[1] / 1000 do end"


@contextmanager
def repeating(step, pause_s=0.0):
    """Call `step` again and again in a thread. Its exception fails the test."""
    ended = threading.Event()

    def run():
        while not ended.wait(pause_s):
            step()

    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(run)
        try:
            yield
        finally:
            ended.set()
        running.result()


@pytest.mark.feature("operate/top")
def test_top_names_the_hot_key_the_big_key_and_the_slow_client_with_tls_and_users(make_cluster) -> None:
    cluster = make_cluster(shards=2, tls=True)
    password = [hashlib.sha256(b"secret").hexdigest()]
    for name, rules in (("app", "~* +@all"), ("shop", "%R~shop:* %W~* +@read +@write +@connection")):
        change_access(cluster.launcher, "user create", {"name": name, "rules": rules, "passwords": password})
    options = {"username": "app", "password": "secret", "socket_timeout": DEADLINE_S, "ssl": True}
    options["ssl_ca_certs"] = str(cluster.launcher.directory / "tls" / "ca.crt")
    with ExitStack() as stack:
        router = stack.enter_context(TemporaryRouter(cluster.launcher))
        web, job = (
            stack.enter_context(plain_client(cluster, router.address, client_name=name, **options))
            for name in ("web", "report-job")
        )
        for tag in "abcdef":
            web.mset({f"{{{tag}}}{number}": "value" for number in range(KEYS // 6)})
        web.hset("payroll:big", mapping=dict.fromkeys(range(5000), "x" * 100))
        cluster.wait_caught_up()

        def browse():
            pipeline = web.pipeline(transaction=False)
            for number in range(20):
                pipeline.get("shop:hot" if number % 2 else f"{{a}}{number}")
            pipeline.execute()

        def report():  # the script runs behind other commands of its batch
            job.pipeline(transaction=False).get("payroll:big:state").eval(
                BUSY, 1, "payroll:big", 50
            ).execute()

        with repeating(browse), repeating(report, 0.2):
            found = azimuth_json(cluster, "top", "--once", "--seconds", 60)
            for_shop = azimuth(cluster, "top", "--once", "--seconds", 60, "--user", "shop")
        logged = job.slowlog_get(1000)
        as_shop = options | {"username": "shop", "client_name": "till"}
        till = stack.enter_context(plain_client(cluster, router.address, **as_shop))
        with pytest.raises(redis.exceptions.NoPermissionError):
            till.get("payroll:big")
        (denied,) = [entry for entry in job.acl_log() if entry["object"] == "payroll:big"]
        with pytest.raises(redis.AuthenticationError):
            till.auth("wrong", "shop")
        by_reason = {entry["reason"]: entry["client-info"] for entry in job.acl_log()}
        assert by_reason["key"] == denied["client-info"] and by_reason["auth"]["user"] != "app"
        for command in ("LATENCY DOCTOR", "LATENCY LATEST", "MEMORY STATS", "LASTSAVE", "FUNCTION STATS"):
            job.execute_command(*command.split())
        assert "latency_percentiles_usec_get" in job.info("latencystats")

    assert found["hottest_keys"][0]["key"] == "shop:hot"
    biggest = found["biggest_keys"][0]
    assert (biggest["key"], biggest["type"]) == ("payroll:big", "hash") and biggest["bytes"] > 500_000
    assert found["busiest_clients"][0]["client_name"] == "web"
    slowest = found["slowest_clients"][0]
    assert slowest["client_name"] == "report-job" and slowest["client_address"].startswith("127.0.0.1:")
    slow = {(it["command"], it["key"], it["client_name"]) for it in found["slow_commands"]}
    assert ("EVAL", "payroll:big", "report-job") in slow
    assert sum(shard["scanned_keys"] for shard in found["shards"]) == KEYS + 1 and not found["problems"]

    assert "shop:hot" in for_shop and "(hidden)" in for_shop and "sample" in for_shop
    assert "payroll" not in for_shop and "{a}" not in for_shop
    assert "no user 'nobody'" in refusal(cluster, "top", "--once", "--user", "nobody")
    assert b"report-job" in {entry["client_name"] for entry in logged}, "a router answers SLOWLOG GET"
    assert denied["client-info"]["name"] == "till" and denied["client-info"]["addr"].startswith("127.0.0.1:")


def test_top_scans_all_databases_of_a_full_cluster_and_names_a_slow_reader_and_a_dead_node(
    make_cluster,
) -> None:
    cluster = make_cluster(plain=True)
    primary = cluster.primary()
    with plain_client(cluster, cluster.address(primary), db=3) as client:
        client.set(b"big\xff\n[red]", "x" * 3_000_000)
        cluster.wait_caught_up()
        azimuth(cluster, "parameters", "set", "maxmemory", "2mb")
        with pytest.raises(redis.OutOfMemoryError):
            client.set("more", "x")
    dead = next(node for node in cluster.launcher.node_ids() if node != primary)
    cluster.launcher.kill([dead])
    with Connection(cluster.address(cluster.primary())) as behind:
        behind.call(b"CLIENT", b"SETNAME", b"never-reads")
        behind.call(b"SELECT", b"3")
        behind.send(encode_command([b"GET", b"big\xff\n[red]"]) * 10)
        screen = azimuth(cluster, "top", "--once", "--seconds", 60, "--user", "default")
    assert "never-reads" in screen.partition("Slowest clients")[2].partition("Slow commands")[0]
    assert "big\\xff\\n[red] (database 3)" in screen and "% of maxmemory" in screen
    assert f"Figures of {dead} are missing" in screen


@pytest.mark.feature("operate/logs")
def test_slow_log_keeps_its_client_although_every_later_batch_is_slow(make_cluster) -> None:
    cluster = make_cluster(shards=1)
    address = cluster.address(cluster.primary())
    with plain_client(cluster, address, client_name="job") as job, plain_client(cluster, address) as other:
        other.config_set("slowlog-log-slower-than", 1_000, "slowlog-max-len", 10_000)
        job.eval(BUSY, 1, "key", 50)
        members = {f"member{number}": number for number in range(100)}
        for _ in range(5):  # a batch of these takes several milliseconds, and is therefore recorded
            pipeline = other.pipeline(transaction=False)
            for number in range(1_000):
                pipeline.zadd(f"board{number}", members)
            pipeline.execute()
        entries = [entry for entry in other.slowlog_get(-1) if entry["command"].startswith(b"EVAL")]
        assert [entry["client_name"] for entry in entries] == [b"job"]
        other.config_set("slowlog-log-slower-than", 0)
        azimuth(cluster, "metrics")  # the node asks its engine for INFO
        assert not [entry for entry in other.slowlog_get(-1) if entry["command"].startswith(b"INFO all")]

        other.config_set("slowlog-log-slower-than", 10_000)
        other.set("large", "x" * 1_100_000)
        job.get("large")
        (entry, *_) = other.execute_command("COMMANDLOG", "GET", 1, "large-reply")
        assert (entry[3], entry[5]) == ([b"GET", b"large"], b"job")
