"""The consistency check on real nodes: no false alarm under load, and a real difference is named."""

import json
import random
import threading
from contextlib import contextmanager, suppress
from pathlib import Path

import pytest
import redis

from azimuth.cluster.control.monitoring.events import read_history
from tests.e2e.sabotage import count_repairs, engine_client, wait_for_repair, write_on_replica_only
from tests.support.programs import run_azimuth
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


def check(cluster):
    done = run_azimuth(cluster.launcher.directory, "check", "--json")
    report = json.loads(done.stdout)
    assert done.returncode == (0 if report["ok"] else 1), done.stderr
    return report["shards"][0]


def replicas_of(cluster):
    primary = cluster.primary()
    return [node for node in cluster.launcher.node_ids() if node != primary]


@contextmanager
def hot_keys(connect):
    """Change a few keys of every type without pause, with keys and fields that expire meanwhile."""
    stop, errors, started = threading.Event(), [], threading.Event()

    def write():
        rng = random.Random(1)
        with connect() as client:
            while not stop.is_set():
                pipeline, name = client.pipeline(transaction=False), rng.randrange(50)
                pipeline.incr("counter").rpush("queue", name).ltrim("queue", -20, -1)
                pipeline.zincrby("board", 0.1, name).sadd("set", name).spop("set", rng.randrange(2))
                pipeline.set(f"short{name}", "v", px=rng.randrange(1, 50)).pfadd("visitors", rng.random())
                pipeline.xadd("stream", {"f": name}, maxlen=50, approximate=False)
                pipeline.execute_command("HSETEX", "hash", "PX", 20, "FIELDS", 1, f"f{rng.random()}", "v")
                errors.extend(r for r in pipeline.execute(raise_on_error=False) if isinstance(r, Exception))
                started.set()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        wait_until(started.is_set, "the writer has started")
        yield
    finally:
        stop.set()
        writer.join()
    assert errors == []


@pytest.mark.feature("operate/consistency")
def test_check_raises_no_false_alarm_under_load_and_finds_a_difference_in_a_hot_key(make_cluster):
    cluster = make_cluster(shards=1, plain=True, tls=True)
    host, port = cluster.address(cluster.primary())

    def connect():
        return redis.Redis(host=host, port=port, ssl=True, ssl_cert_reqs="none")

    with connect() as client:
        client.mset({f"key{number}": number for number in range(3000)})
    cluster.wait_caught_up()
    with hot_keys(connect):
        shard = check(cluster)
        assert shard["complete"] and shard["keys"] > 3000 and shard["mismatches"] == []
        assert shard["compared"] == replicas_of(cluster)

        victim = replicas_of(cluster)[0]
        write_on_replica_only(cluster, victim, "INCR", "counter")
        write_on_replica_only(cluster, victim, "SET", b"extra\xff", "v", database=5)
        found = [(each["database"], each["key"], each["replicas"]) for each in check(cluster)["mismatches"]]
    assert found == [(0, "counter", [victim]), (5, "extra\\xff", [victim])]


def test_the_background_check_finds_a_mismatch_and_the_replica_is_rebuilt(make_cluster):
    cluster = make_cluster(shards=1, plain=True)
    old, victim = cluster.primary(), replicas_of(cluster)[0]
    with cluster.node_client(old) as client:
        client.set("balance", 100)
    cluster.wait_caught_up()
    write_on_replica_only(cluster, victim, "SET", "balance", 99)

    wait_until(lambda: cluster.overview()["verdict"] == "degraded", "the status is degraded")
    events = [event.message for event in read_history(cluster.launcher) if event.event == "mismatch_found"]
    assert events == [f'Key "balance" has another value on {victim} than on {old}']

    wait_until(lambda: cluster.overview()["verdict"] == "ok", "the status is ok again")
    assert "mismatch_repaired" in [event.event for event in read_history(cluster.launcher)]
    assert count_repairs(cluster, victim) == 1
    assert cluster.admin.transfer(old, victim).accepted
    with cluster.node_client(cluster.primary(but=old)) as client:
        assert client.get("balance") == "100"


def test_write_that_only_the_primary_has_is_kept_by_the_rebuilt_replicas(make_cluster):
    cluster = make_cluster(shards=1)
    old = cluster.primary()
    cluster.wait_caught_up()
    with engine_client(cluster, old) as engine:
        engine.eval("redis.set_repl(redis.REPL_NONE) redis.call('SET', 'unlogged', 'kept')", 0)
    shard = check(cluster)
    assert [each["replicas"] for each in shard["mismatches"]] == [replicas_of(cluster)], shard
    wait_for_repair(cluster, *replicas_of(cluster))
    assert check(cluster)["mismatches"] == []
    cluster.launcher.kill([old])
    with cluster.node_client(cluster.primary(but=old)) as client:
        assert client.get("unlogged") == "kept"


def test_an_encrypted_cluster_writes_no_key_of_a_mismatch_to_disk(make_cluster, tmp_path):
    cluster = make_cluster(shards=1, encrypt=f"file:{tmp_path / 'master.key'}")
    write_on_replica_only(cluster, replicas_of(cluster)[0], "SET", "patient-4711", "v")
    assert [each["key"] for each in check(cluster)["mismatches"]] == ["patient-4711"]
    assert "patient-4711" in cluster.overview()["reason"]
    assert "mismatch_found" in [event.event for event in read_history(cluster.launcher)]
    for path in filter(Path.is_file, cluster.launcher.directory.rglob("*")):
        with suppress(FileNotFoundError):  # a node has renamed or deleted it meanwhile
            assert b"patient-4711" not in path.read_bytes(), path


def test_check_works_while_the_engines_are_out_of_memory(make_cluster):
    cluster = make_cluster(shards=1, plain=True)
    with cluster.node_client(cluster.primary()) as client:
        client.set("key", "value")
        client.config_set("maxmemory", 1)
        with pytest.raises(redis.OutOfMemoryError):
            client.set("other", "value")
    shard = check(cluster)
    assert shard["complete"] and shard["keys"] == 1


def test_check_names_the_function_libraries_that_differ(make_cluster):
    def library(name, result):
        return f"#!lua name={name}\nredis.register_function('{name}', function() return {result} end)"

    cluster = make_cluster(shards=1)
    victim = replicas_of(cluster)[0]
    with cluster.node_client(cluster.primary()) as client:
        for name in ("changed", "equal"):
            client.function_load(library(name, 1))
        assert run_azimuth(cluster.launcher.directory, "check").returncode == 0
        for name in ("changed", "extra"):
            write_on_replica_only(cluster, victim, "FUNCTION", "LOAD", "REPLACE", library(name, 2))
        done = run_azimuth(cluster.launcher.directory, "check")
        assert done.returncode == 1 and "mismatches in 2 function definitions" in done.stdout
        assert f'function library "extra" has another definition on {victim}' in done.stdout
    wait_for_repair(cluster, victim)
    assert run_azimuth(cluster.launcher.directory, "check").returncode == 0
