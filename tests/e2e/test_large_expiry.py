"""An expiry or eviction whose effects exceed a log entry does not stop the shard.

The tests bypass the guards: they give the expiry times to the primary's engine directly, or use release
0.5.0, whose guard accepts them.
"""

import time
from contextlib import contextmanager, nullcontext, suppress
from itertools import islice

import pytest
import redis

from azimuth.cluster.control.slowness import slowness
from azimuth.cluster.runtime.valkey.process import SOCKET_NAME
from tests.e2e.small_budget import small_budget_cluster
from tests.support.programs import azimuth_json
from tests.support.running_cluster import NO_RETRY
from tests.support.stock_engine import redis8_binary, valkey_binary
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]

NAMES = 76  # of 1 MB each, which is more than an entry holds
FOR_EACH_NAME = f"for number = 1, {NAMES} do local name = number .. string.rep('x', 2 ^ 20) %s end"


def long_names():
    return (b"%d" % number + b"x" * (1 << 20) for number in range(1, NAMES + 1))


def client_of(cluster, database=0):
    host, port = cluster.address(cluster.primary())
    return redis.Redis(host, port, database, socket_timeout=DEADLINE_S, retry=NO_RETRY)


def engine_of(cluster, database=0):
    """Return a client of the primary's engine, whose active expiry is turned off."""
    [path] = (cluster.launcher.directory / "nodes" / cluster.primary()).rglob(SOCKET_NAME)
    engine = redis.Redis(unix_socket_path=str(path), db=database, socket_timeout=DEADLINE_S, retry=NO_RETRY)
    engine.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    return engine


def count_in_logs(cluster, event):
    logs = cluster.launcher.directory.glob("nodes/*/node.log")
    return sum(log.read_text(encoding="utf-8").count(event) for log in logs)


def wait_for_active_expiry(cluster):
    """Wait until the primary deletes an expired key that nobody reads. On Redis, the node turns that on only
    some time after a promotion."""
    with client_of(cluster, 5) as client:
        client.set("unread", 1, px=1)
        wait_until(lambda: client.dbsize() == 0, "active expiry")


@contextmanager
def expiring_together():
    """Yield an expiry time in milliseconds, and wait after the block until that time is over. Data that
    expired one by one could be deleted early, because a node also scans its keys in the background."""
    expiry_ms = int((time.time() + 8 * slowness()) * 1000)
    yield expiry_ms
    wait_until(lambda: time.time() * 1000 > expiry_ms + 1, "the expiry time")


def wait_for_reply(cluster, command, expected, database=0):
    """Wait until the primary answers `command` with `expected`, accepts a write, and equals its replicas."""

    def is_answered():
        try:
            with client_of(cluster, database) as client:
                return client.execute_command(*command) == expected and client.set("other", 1)
        except redis.RedisError:
            return False

    wait_until(is_answered, f"the reply {expected} to {command[0]}")
    cluster.assert_replicas_agree()


@pytest.mark.parametrize(
    ("binary", "trigger", "exceeds_an_entry"),
    [
        (valkey_binary, "active expiry", True),
        (valkey_binary, "promotion", True),
        (redis8_binary, "lazy expiry", True),
        (redis8_binary, "promotion", False),  # its active expiry deletes one field at a time
    ],
)
def test_expired_fields_with_long_names_are_deleted(make_cluster, binary, trigger, exceeds_an_entry):
    if binary() is None:
        pytest.skip("needs Redis 8: `make tools` installs it")
    cluster = make_cluster(plain=True, engine=binary())
    wait_for_active_expiry(cluster)
    with client_of(cluster, 3) as client, engine_of(cluster, 3) as engine:
        client.hset("h", "kept", 1)
        with expiring_together() as expiry_ms:
            for name in long_names():
                engine.execute_command("HSETEX", "h", "PXAT", expiry_ms, "FIELDS", 1, name, 1)
                client.set("acknowledged", 1)
        if trigger == "promotion":
            az = cluster.az_of(old := cluster.primary())
            cluster.kill_az(az)
            cluster.primary(but=old)
            cluster.start_az(az)
        elif trigger == "lazy expiry":
            with pytest.raises(redis.ResponseError, match="undone"):
                client.eval(FOR_EACH_NAME % "redis.call('hget', 'h', name)", 0)
        else:
            engine.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 1)
    wait_for_reply(cluster, ["HLEN", "h"], 1, database=3)
    wait_for_reply(cluster, ["HGETALL", "h"], {b"kept": b"1"}, database=3)
    wait_for_reply(cluster, ["GET", "acknowledged"], b"1", database=3)
    assert count_in_logs(cluster, "expiry_cleanup_finished") or not exceeds_an_entry
    assert not count_in_logs(cluster, "tap refused")


@pytest.mark.parametrize("trigger", ["backlog", "promotion", "later expiry", "full memory", "lazy expiry"])
def test_redis_does_not_log_a_long_name_for_each_expired_field(make_cluster, trigger):
    if redis8_binary() is None:
        pytest.skip("needs Redis 8: `make tools` installs it")
    # One cycle of active expiry has 16,000 fields. Only a backlog lets the engine run one.
    name, fields = ("k" * 2_000, 100_000) if trigger == "backlog" else ("k" * 50_000, 3_000)
    cluster = make_cluster(plain=True, engine=redis8_binary())
    wait_for_active_expiry(cluster)
    with client_of(cluster, 3) as client, engine_of(cluster, 3) as engine:
        client.hset(name, "kept", 1)
        words = (word for field in range(fields) for word in (field, 1))
        lifetime_ms = {"later expiry": 8_000, "lazy expiry": 1_500}.get(trigger, 1)
        engine.execute_command("HSETEX", name, "PX", lifetime_ms, "FIELDS", fields, *words)
        client.set("acknowledged", 1)
        if trigger == "backlog":
            engine.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 1)
        elif trigger == "lazy expiry":
            # The read precedes the node's search. It deletes all expired fields at once, which is undone.
            with suppress(redis.ConnectionError):
                engine.pipeline(False).execute_command("DEBUG", "SLEEP", 1.5).hrandfield(name).execute()
        else:
            if trigger == "full memory":
                client.config_set("maxmemory", 1)
            az = cluster.az_of(old := cluster.primary())
            cluster.kill_az(az)
            cluster.primary(but=old)
            cluster.start_az(az)
    if trigger == "full memory":
        wait_until(lambda: client_of(cluster, 3).hlen(name) == 1, "the deletion of the fields")
        client_of(cluster).config_set("maxmemory", 0)
    wait_for_reply(cluster, ["HLEN", name], 1, database=3)
    wait_for_reply(cluster, ["GET", "acknowledged"], b"1", database=3)
    with client_of(cluster, 3) as client:
        assert client.hgetall(name) == {b"kept": b"1"}
        logged_bytes = client.info("replication")["master_repl_offset"]
        assert logged_bytes < len(name) * fields * (0.7 if trigger == "backlog" else 0.02)
    wait_for_active_expiry(cluster)
    assert not count_in_logs(cluster, "long_name_expiry_failed")


@pytest.mark.skipif(redis8_binary() is None, reason="needs Redis 8: `make tools` installs it")
@pytest.mark.parametrize("native", ["1", "0"], ids=["native", "python"])
def test_hash_with_a_long_name_is_restored_and_moved_whole_and_expires_in_groups(
    make_cluster, monkeypatch, short_path, native
):
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    cluster, store = make_cluster(shards=2, engine=redis8_binary()), short_path / "store"
    name, fields = "{b}" + "k" * 50_000, [str(field) for field in range(3_000)]  # in slot 3300
    with cluster.client() as client:
        client.hset(name, mapping=dict.fromkeys([*fields, "kept"], 1))
        client.hexpire(name, 9_000, *fields)
        before = client.hgetall(name), client.hpexpiretime(name, *fields)
        azimuth_json(cluster, "snapshot", "create", "long", "--store", str(store))
        client.delete(name)
        azimuth_json(cluster, "snapshot", "restore", "long", "--store", str(store), "--no-pause")
        azimuth_json(cluster, "slots", "move", "3300", "--to", "0002")
        assert (client.hgetall(name), client.hpexpiretime(name, *fields)) == before
        client.hexpire(name, 8, *fields)
        wait_until(lambda: client.hlen(name) == 1, "the deletion of the fields")
    with cluster.node_client(cluster.primary("0002")) as target:
        assert target.info("replication")["master_repl_offset"] < len(name) * len(fields) * 0.02
    assert count_in_logs(cluster, "long_name_fields_expired")
    cluster.assert_replicas_agree()


def test_a_field_is_deleted_although_the_name_of_its_key_nearly_fills_an_entry(make_cluster):
    cluster = make_cluster(plain=True)
    rename = "redis.call('rename', 'h', string.rep('k', 72 * 2 ^ 20 - 1000))"
    with client_of(cluster) as client, engine_of(cluster) as engine:
        client.execute_command("HSETEX", "h", "PX", 100, "FIELDS", 1, "x" * 60_000, 1)
        client.eval(rename, 0)
        engine.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 1)
    wait_for_reply(cluster, ["EVAL", "return #redis.call('keys', 'k*')", 0], 0)
    assert count_in_logs(cluster, "effects_too_large")


@pytest.mark.parametrize("expire", [True, False], ids=["lazy expiry", "undone deletion"])
def test_a_script_that_deletes_too_much_leaves_only_the_keys_that_have_not_expired(make_cluster, expire):
    cluster = make_cluster(plain=True)
    with client_of(cluster) as client, engine_of(cluster):
        with expiring_together() if expire else nullcontext() as expiry_ms:
            for name in long_names():
                client.set(name, 1, pxat=expiry_ms)
            client.set("other", 1)
        with pytest.raises(redis.ResponseError, match="undone"):
            client.eval(FOR_EACH_NAME % "redis.call('del', name)" + " redis.call('del', 'other')", 0)
    wait_for_reply(cluster, ["DBSIZE"], 1 if expire else NAMES + 1)
    assert count_in_logs(cluster, "expiry_cleanup_finished")


def test_expiry_beyond_the_limit_of_a_small_budget_is_deleted_in_several_rounds():
    with small_budget_cluster(plain=True) as cluster:
        wait_for_active_expiry(cluster)
        with client_of(cluster) as client, engine_of(cluster) as engine:
            client.hset("h", "kept", 1)
            with expiring_together() as expiry_ms:
                for name in islice(long_names(), 40):
                    engine.execute_command("HSETEX", "h", "PXAT", expiry_ms, "FIELDS", 1, name, 1)
                    client.set("acknowledged", 1)
            engine.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 1)
        wait_for_reply(cluster, ["HLEN", "h"], 1)
        assert count_in_logs(cluster, "expiry_cleanup_finished") >= 2


def test_the_eviction_of_keys_with_long_names_costs_no_failover(make_cluster):
    cluster = make_cluster(plain=True)
    with client_of(cluster) as client:
        for name in long_names():
            client.set(name, 1)
        client.config_set("maxmemory-policy", "allkeys-random")
        client.config_set("maxmemory", "3mb")
    wait_until(lambda: client_of(cluster).dbsize() < 3, "the eviction")
    cluster.assert_replicas_agree()
    assert not count_in_logs(cluster, "effects_too_large")
