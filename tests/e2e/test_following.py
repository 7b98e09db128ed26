"""What real engines do while their shard follows a server: scripts, late expiry, rejected commands,
memory."""

import pytest
import redis

from tests.e2e.migration_fixtures import binary_of
from tests.support.programs import run_azimuth
from tests.support.source_servers import source_server
from tests.support.stock_engine import valkey_binary
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
LIBRARY = """#!lua name=counters
redis.register_function('add', function(keys) return redis.call('incr', keys[1]) end)
redis.register_function{function_name='read', flags={'no-writes'},
                        callback=function(keys) return redis.call('get', keys[1]) end}"""
WRITE = "return redis.call('incr', KEYS[1])"


def test_scripts_may_read_but_not_write_and_the_position_is_invisible(sharded):
    with source_server(valkey_binary()) as server:
        server.client.set("b", 1)
        server.client.pfadd("{b}log", "x")
        server.client.function_load(LIBRARY)
        sharded.succeed("start", server.url, "--wait")
        first, second = sharded.primary_clients()
        assert first.eval("return redis.call('get', KEYS[1])", 1, "b") == first.fcall("read", 1, "b") == b"1"
        assert first.pfcount("{b}log") == 1
        readonly = sharded.primary_client(single_connection_client=True)
        readonly.execute_command("READONLY")
        digest = first.script_load(WRITE)
        for client in (first, readonly):
            for write in (
                ("EVAL", WRITE),
                ("EVALSHA", digest),
                ("EVAL", "#!lua\n" + WRITE),
                ("FCALL", "add"),
            ):
                with pytest.raises(redis.ReadOnlyError):
                    client.execute_command(*write, 1, "b")
        with pytest.raises(redis.ReadOnlyError):
            second.function_flush()

        with second.pubsub(ignore_subscribe_messages=True) as subscriber:
            subscriber.psubscribe("*")
            wait_until(second.pubsub_numpat, "the subscription exists")
            server.client.incr("a")
            server.client.function_load(LIBRARY.replace("'add'", "'plus'"), replace=True)
            server.client.publish("news", "last")
            assert next(subscriber.listen())["channel"] == b"news"
        wait_until(lambda: "plus" in str(second.function_list()), "the second shard has the new library")
        sharded.promote_and_compare(server)
        assert second.fcall("plus", 1, "a") == 2


def test_key_that_is_extended_while_the_cluster_is_down_survives_the_restart_from_a_snapshot(sharded):
    with source_server(valkey_binary(), password="secret-of-the-source") as server:
        server.client.set("b", 5, px=600_000)
        sharded.succeed("start", server.url, "--wait", "--password-file", "-", stdin="secret-of-the-source")
        server.call(
            "CONFIG", "SET", "import-mode", "yes"
        )  # so that only our clock has passed the expiry time
        with server.connect(password="secret-of-the-source", single_connection_client=True) as importer:
            importer.execute_command("CLIENT", "IMPORT-SOURCE", "ON")
            importer.pexpireat("b", 1)
            wait_until(lambda: sharded.primary_client().get("b") is None, "the expired key is hidden")
            done = run_azimuth(sharded.directory, "snapshot", "create", "following")
            assert done.returncode == 0, done.stderr
            sharded.cluster.launcher.kill(sharded.cluster.launcher.node_ids())
            importer.incr("b")
            importer.persist("b")
        sharded.cluster.again()
        sharded.promote_and_compare(server)
        assert server.full_copies() == 2  # one for each shard
    first = sharded.primary_client()
    assert first.get("b") == b"6"
    first.pexpire("b", 1)
    wait_until(lambda: first.dbsize() == 0, "the promoted engine expires keys")


def test_option_that_only_redis_8_has_stops_the_migration_and_undoes_its_transaction(sharded):
    with source_server(binary_of("redis-8")) as server:
        server.client.mset({"b": 1, "{b}x": "a"})
        sharded.succeed("start", server.url, "--wait")
        transaction = server.client.pipeline().incr("b")
        transaction.execute_command("BITOP", "ONE", "{b}y", "{b}x", "b", "{b}z").execute()
        reason = sharded.wait_for("stopped")["reason"]
        assert "BITOP '{b}y' '{b}x' 'b'" in reason and "option ONE" in reason
        sharded.succeed("promote", "--force")
        assert sharded.primary_client().get("b") == b"1"


def test_full_engine_evicts_nothing_and_continues_when_it_has_space(sharded):
    first = sharded.primary_client()
    before = first.config_get("maxmemory-policy")["maxmemory-policy"]
    with source_server(valkey_binary()) as server:
        server.client.set("b", 0)
        sharded.succeed("start", server.url, "--wait")
        first.execute_command("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", 1 << 20)
        try:
            server.client.set("{b}large", b"x" * (2 << 20))
            for _ in range(3):
                server.client.incr("b")
            wait_until(lambda: "OOM" in str(sharded.sources()), "the status names the full memory")
        finally:
            first.execute_command("CONFIG", "SET", "maxmemory", 0, "maxmemory-policy", before)
        sharded.promote_and_compare(server)
