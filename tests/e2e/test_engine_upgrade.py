"""A change of the engine keeps every acknowledged write, or stops while the old nodes still serve."""

import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from threading import Event

import pytest
import redis

from azimuth.cluster.control.local.up import DEFAULT_AZS, free_base_port
from azimuth.cluster.errors import LaunchError
from azimuth.cluster.live.harness.temporary import TemporaryClusters
from tests.support.programs import azimuth, azimuth_json, refusal
from tests.support.releases import previous_release
from tests.support.running_cluster import RunningCluster
from tests.support.selection import needs_tool
from tests.support.stock_engine import redis8_binary, valkey90_binary, valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

VALUE = "x" * 16_378  # Valkey 9.0 and 9.1 store this length in different forms
HEXADECIMAL = "0x10"  # a score that Valkey 9.0 accepts, and the bundled 9.1 does not


@pytest.fixture
def valkey90():
    return valkey90_binary() or pytest.skip(needs_tool("valkey90"))


@pytest.fixture
def make_cluster(make_cluster):
    """Start clusters whose primaries stay put while engines restart on a busy machine."""
    return partial(make_cluster, election_timeout_ms=(1500, 3000))


def wrapper(path, binary, options):
    """Create an engine that behaves like another version of `binary`, because it has more `options`."""
    path.write_text(
        f'#!/bin/sh\n[ "$1" = --version ] && exec {binary} --version\nexec {binary} "$@" {options}\n'
    )
    path.chmod(0o755)
    return str(path)


def call(cluster, *words):
    with cluster.node_client(cluster.primary()) as client:
        return client.execute_command(*words)


def statuses(cluster):
    return cluster.admin.statuses(cluster.launcher.node_ids(), 10.0)


def on_every_node(cluster, *words):
    cluster.wait_caught_up()
    replies = []
    for node in cluster.launcher.node_ids():
        with redis.Redis(*cluster.address(node), single_connection_client=True) as client:
            client.execute_command("READONLY")
            replies.append(client.execute_command(*words))
    return replies


def use_engine(cluster, engine):
    with cluster.launcher.locked():
        cluster.launcher.change(replace(cluster.launcher.config, engine_path=engine))


@contextmanager
def adding_members(cluster, score_of):
    """Add numbers to the sorted set "live" while the block runs, and yield the acknowledged ones."""
    acknowledged, is_done = set(), Event()

    def write():
        for number in count():
            if is_done.wait(0.02):
                return
            with suppress(redis.RedisError), redis.Redis(*addresses[number % len(addresses)]) as client:
                client.execute_command("ZADD", "live", score_of(number), number)
                acknowledged.add(number)

    addresses = cluster.addresses
    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield acknowledged
        finally:
            is_done.set()
            writer.result()


def live_members(cluster):
    return set(map(int, call(cluster, "ZRANGE", "live", 0, -1)))


@pytest.mark.feature("operate/upgrade")
def test_upgrade_keeps_the_values_and_writes_that_the_new_engine_refuses(make_cluster, valkey90, tmp_path):
    cluster = make_cluster(engine=valkey90)
    call(cluster, "XADD", "events", "1-1", "body", VALUE)
    for node in cluster.launcher.node_ids():
        cluster.wait_caught_up()
        cluster.admin.snapshot(node, lambda reply: None)
    call(cluster, "ZADD", "scores", HEXADECIMAL, "before")
    late = []

    def score_of(number):
        """Send one more hexadecimal score to the old primary, once a node has the new engine."""
        if not late and any("9.1" in it.engine_version for it in admin.statuses(nodes).values()):
            late.append(call(cluster, "ZADD", "scores", HEXADECIMAL, "during"))
        return number

    nodes = cluster.launcher.node_ids()
    with cluster.launcher.admin() as admin, adding_members(cluster, score_of) as acknowledged:
        assert len(azimuth_json(cluster, "upgrade", "--engine", valkey_binary())["restarted"]) == 3
    assert late == [1] and acknowledged and acknowledged <= live_members(cluster)
    assert on_every_node(cluster, "ZCOUNT", "scores", 16, 16) == [2] * 3
    assert all(VALUE in str(it) for it in on_every_node(cluster, "XRANGE", "events", "-", "+"))
    azimuth(cluster, "snapshot", "create", "after", "--store", tmp_path / "store")
    azimuth(cluster, "check")


def test_upgrade_of_redis_keeps_a_write_that_the_new_engine_does_not_know(make_cluster, tmp_path):
    old = redis8_binary() or pytest.skip(needs_tool("redis8"))
    cluster = make_cluster(engine=old)
    call(cluster, "HSET", "hash", "lasting", VALUE, "expiring", 1)
    call(cluster, "HEXPIRE", "hash", 9999, "FIELDS", 1, "expiring")
    call(cluster, "SETRANGE", "text", 0, "abc")
    azimuth(cluster, "upgrade", "--engine", wrapper(tmp_path / "new", old, "--rename-command SETRANGE ''"))
    assert any(it.engine_deaths_total for it in statuses(cluster).values())
    assert on_every_node(cluster, "STRLEN", "text") == [3] * 3
    assert on_every_node(cluster, "HLEN", "hash") == [2] * 3


@pytest.mark.feature("operate/upgrade")
def test_upgrade_stops_at_its_first_node_while_clients_send_rejected_writes(make_cluster, valkey90):
    cluster = make_cluster(engine=valkey90)
    with adding_members(cluster, lambda number: HEXADECIMAL) as acknowledged:
        wait_until(lambda: len(acknowledged) > 0, "a write is acknowledged")
        for _ in range(2):  # the repetition must not go on to the next node
            error = refusal(cluster, "upgrade", "--engine", valkey_binary())
            assert "rejected a logged write (ZADD" in " ".join(error.split())
            assert [it.is_serving for it in statuses(cluster).values() if "9.0" in it.engine_version] == [
                True
            ] * 2
        azimuth(cluster, "upgrade", "--engine", valkey90)
    assert acknowledged <= live_members(cluster)
    assert len(set(on_every_node(cluster, "ZCARD", "live"))) == 1


def test_engine_that_cannot_load_the_data_restarts_no_node(make_cluster, valkey90):
    cluster = make_cluster(engine=valkey90)
    library = "redis.register_function('f', redis.VALKEY_VERSION_NUM < 0x090100 and function() return 1 end)"
    call(cluster, "FUNCTION", "LOAD", f"#!lua name=only_for_9_0\n{library}")
    before = {node: it.incarnation for node, it in statuses(cluster).items()}
    error = " ".join(refusal(cluster, "upgrade", "--engine", valkey_binary()).split())
    assert "no node was restarted" in error and "Failed loading library" in error
    assert {node: it.incarnation for node, it in statuses(cluster).items()} == before
    assert cluster.launcher.config.engine_path == valkey90


def test_upgrade_stops_at_an_engine_that_crashes_while_it_loads(make_cluster, tmp_path):
    cluster = make_cluster(engine=valkey_binary(), plain=True)
    call(cluster, "SET", "key", 1)
    call(cluster, "MOVE", "key", 3)
    # Only the engines of nodes lack that database, so the trial passes.
    new = wrapper(tmp_path / "new", valkey_binary(), "$(echo $* | grep -q -- -try- || echo --databases 1)")
    assert "keeps crashing" in " ".join(refusal(cluster, "upgrade", "--engine", new).split())
    assert sum(it.is_serving for it in statuses(cluster).values()) == 2


def test_nodes_that_all_restart_with_a_rejecting_engine_wait_for_the_old_one(make_cluster, valkey90):
    cluster = make_cluster(engine=valkey90)
    launcher, (first, *_) = cluster.launcher, cluster.launcher.node_ids()
    call(cluster, "ZADD", "scores", HEXADECIMAL, "member")
    launcher.kill(launcher.node_ids())
    use_engine(cluster, valkey_binary())
    launcher.start(launcher.node_ids())
    with pytest.raises(LaunchError, match=r"rejected a logged write \(ZADD.*the engine that wrote the log"):
        launcher.wait_serving()
    assert not any(it.is_serving or it.snapshot_index for it in statuses(cluster).values())
    for engine in (valkey90, valkey_binary()):  # as a supervisor restarts a node
        use_engine(cluster, engine)
        launcher.stop([first])
        launcher.start([first])
        assert on_every_node(cluster, "ZCARD", "scores") == [1] * 3


def test_primary_of_the_previous_release_supplies_the_write_that_the_new_engine_rejects(valkey90, tmp_path):
    old = previous_release(tmp_path)
    with TemporaryClusters() as temporary, closing(RunningCluster(temporary.launcher())) as cluster:
        options = ["--shards", "1", "--port", str(free_base_port(1, 2, DEFAULT_AZS)), "--engine", valkey90]
        subprocess.run([*old, "up", *options, "--dir", cluster.launcher.directory], check=True)
        call(cluster, "XADD", "events", "1-1", "body", VALUE)
        call(cluster, "ZADD", "scores", HEXADECIMAL, "member")
        azimuth(cluster, "upgrade", "--engine", valkey_binary())
        assert (
            on_every_node(cluster, "ZCARD", "scores") == on_every_node(cluster, "XLEN", "events") == [1] * 3
        )
