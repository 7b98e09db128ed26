"""Tests of scripts on real nodes and engines in a cluster with several shards."""

from collections.abc import Callable

import pytest
from redis import Redis
from redis.exceptions import ResponseError

from tests.e2e.raw import slot_of
from tests.front.commands.sample_library import LIBRARY as ASKS_INFO
from tests.support.programs import run_azimuth
from tests.support.running_cluster import RunningCluster
from tests.support.stock_engine import stock_engine, valkey_binary
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e

# front/rules/key_guard.py does not check the key that GEORADIUS stores to.
SET_ALL = """redis.call('GEOADD', '{b}', 1, 1, 'place')
for _, key in ipairs(ARGV) do
  redis.call('GEORADIUS', '{b}', 1, 1, 1, 'km', 'STORE', key) redis.pcall('SET', key, 'x')
end
redis.call('DEL', '{b}') return 'done'"""
LIBRARY = f"#!lua name=lib\nredis.register_function('set_all', function(KEYS, ARGV) {SET_ALL} end)"


def test_a_key_of_another_shard_is_not_acknowledged_and_not_kept(cluster: RunningCluster) -> None:
    """No client could read the key, because reads are redirected to its owner."""
    keys = sorted((f"key:{number}" for number in range(20)), key=slot_of)
    ours, theirs = keys[0], keys[-1]
    assert slot_of(ours) < 8192 <= slot_of(theirs)
    with cluster.client() as everywhere:
        everywhere.function_load(LIBRARY)
        everywhere.set(theirs, "before")
    with cluster.node_client(cluster.primary("0001")) as client:
        digest = client.script_load(SET_ALL)
        assert client.eval(SET_ALL, 0, ours) == client.evalsha(digest, 1, ours, ours) == "done"
        assert client.fcall("set_all", 0, ours) == "done"
        for command in (("EVAL", SET_ALL), ("EVALSHA", digest), ("FCALL", "set_all")):
            client.delete(ours)
            with pytest.raises(ResponseError, match="INDOUBT Script attempted to access a non local key"):
                client.execute_command(*command, 0, theirs, ours)
            assert client.get(ours) == "x", "as after a script that fails half-way"
            wait_until(lambda: client.keys("*") == [ours], "the other key is removed")

        with client.pipeline(transaction=False) as pipeline:
            for key in (ours, theirs, ours):
                pipeline.eval(SET_ALL, 0, key).get(ours)
            replies = pipeline.execute(raise_on_error=False)
        assert replies == ["done", "x", replies[2], "x", "done", "x"]
        assert isinstance(replies[2], ResponseError)
        with client.pipeline(transaction=True) as pipeline, pytest.raises(ResponseError, match="INDOUBT"):
            pipeline.set(ours, "y").eval(SET_ALL, 0, theirs).execute()
        assert client.get(ours) == "y"
    with cluster.client() as everywhere:
        assert everywhere.get(theirs) == "before"


GET = "return redis.call('GET', ARGV[1])"
GETS = f"#!lua name=gets\nredis.register_function('get', function(KEYS, ARGV) {GET} end)"
NON_LOCAL = "^Attempted to access a non local key"


def test_reading_a_key_of_another_shard_is_an_error(cluster: RunningCluster) -> None:
    assert slot_of("b") < 8192 <= slot_of("a")
    with cluster.node_client(cluster.primary("0001")) as client:
        client.set("b", "ours")
        client.function_load(GETS)
        assert repr(GETS) in repr(client.function_list(withcode=True))
        for command in (("EVAL_RO", GET), ("EVALSHA", client.script_load(GET)), ("FCALL", "get")):
            assert client.execute_command(*command, 0, "b") == "ours"
            with pytest.raises(ResponseError, match=NON_LOCAL):
                client.execute_command(*command, 1, "b", "a")
        found, refused = client.pipeline().eval(GET, 0, "b").eval(GET, 0, "a").execute(raise_on_error=False)
        assert found == "ours" and "non local key" in str(refused)
        slow = client.script_load(f"local at = os.clock() while os.clock() < at + 0.02 do end {GET}")
        client.evalsha(slow, 0, "b")
        assert f"EVALSHA {slow} 0 b'" in repr(client.slowlog_get())


@pytest.mark.nightly
def test_scripts_and_functions_follow_a_slot_that_moves(make_cluster: Callable[..., RunningCluster]) -> None:
    cluster = make_cluster(shards=2)
    with (
        cluster.node_client(cluster.primary("0001")) as old,
        cluster.node_client(cluster.primary("0002")) as new,
    ):
        old.set("b", "moves")
        old.function_load(GETS)
        digest, _ = old.script_load(GET), new.script_load(GET)
        moved = run_azimuth(cluster.launcher.directory, "slots", "move", str(slot_of("b")), "--to", "0002")
        assert moved.returncode == 0, moved.stderr
        for command in (("EVALSHA", digest), ("FCALL", "get")):
            assert new.execute_command(*command, 0, "b") == "moves"
            with pytest.raises(ResponseError, match=NON_LOCAL):
                old.execute_command(*command, 0, "b")


def test_a_library_from_another_server_is_guarded(cluster: RunningCluster) -> None:
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        connection.call(b"FUNCTION", b"LOAD", GETS.encode())
        dump = connection.call(b"FUNCTION", b"DUMP")
    with cluster.node_client(cluster.primary("0002")) as client:
        client.execute_command("FUNCTION", "RESTORE", dump, "FLUSH")
        with pytest.raises(ResponseError, match=NON_LOCAL):
            client.fcall("get", 0, "b")


def test_a_cursor_passes_between_commands_scripts_and_functions(cluster: RunningCluster) -> None:
    page = "return redis.call('SSCAN', KEYS[1], ARGV[1])"
    with cluster.node_client(cluster.primary("0001")) as client:
        client.sadd("b", *(f"m{number}" for number in range(300)))
        client.function_load(
            f"#!lua name=pages\nredis.register_function('page', function(KEYS, ARGV) {page} end)"
        )
        cursor, _ = client.sscan("b")
        following, members = client.sscan("b", cursor)
        assert following != cursor
        assert (
            client.eval(page, 1, "b", cursor)
            == client.fcall("page", 1, "b", cursor)
            == [str(following), members]
        )


@pytest.mark.nightly
def test_library_is_guarded_after_a_second_shard_is_added(
    make_cluster: Callable[..., RunningCluster],
) -> None:
    cluster = make_cluster(shards=1)
    with cluster.node_client(cluster.primary("0001")) as client:
        client.function_load(GETS)
        assert client.fcall("get", 0, "a") is None
        for words in (("shard", "add"), ("slots", "move", str(slot_of("a")), "--to", "0002")):
            done = run_azimuth(cluster.launcher.directory, *words)
            assert done.returncode == 0, done.stderr
        with pytest.raises(ResponseError, match=NON_LOCAL):
            client.fcall("get", 0, "a")


def test_a_script_knows_that_it_runs_in_a_cluster(cluster: RunningCluster) -> None:
    with cluster.node_client(cluster.primary()) as client:
        script = "return redis.call('INFO', 'cluster')"
        assert "cluster_enabled:1" in client.register_script(script)()
        assert "cluster_enabled:1" in client.pipeline().eval(script, 0).execute()[0]
        with pytest.raises(ResponseError, match="'no-cluster' flag is set"):
            client.register_script("#!lua flags=no-cluster\nreturn 1")()
        assert client.eval("return redis.call('select', '0')", 0) == "OK"


def test_script_cannot_hide_a_write_from_a_failover(cluster: RunningCluster) -> None:
    helper = "local function run(...) return redis.call(...) end run('SELECT', 1) run('SET', KEYS[1], 'lost')"
    unlogged = "redis[ARGV[1]](redis.REPL_NONE) return redis.call('SET', KEYS[1], 'new')"
    with cluster.node_client(cluster.primary("0001")) as client:
        with pytest.raises(ResponseError, match="only database 0"):
            client.eval(helper, 1, "{b}hidden")
        assert client.eval(unlogged, 1, "{b}hidden", "set_repl") == "OK"
    done = run_azimuth(cluster.launcher.directory, "failover", "0001")
    assert done.returncode == 0, done.stderr
    with cluster.node_client(cluster.primary("0001")) as client:
        assert client.get("{b}hidden") == "new"


def test_function_sees_cluster_mode_on_every_shard_and_keeps_its_source(cluster: RunningCluster) -> None:
    with cluster.node_client(cluster.primary("0002")) as client:
        client.function_load(ASKS_INFO.decode())
        assert "cluster_enabled:1" in client.fcall("where", 0, 2)
        with pytest.raises(ResponseError, match="'no-cluster' flag is set"):
            client.fcall("alone", 0)
        assert repr(ASKS_INFO.decode()) in repr(client.function_list(withcode=True))


def test_library_is_checked_in_the_transaction_that_restores_it_and_after_a_failover(make_cluster) -> None:
    cluster = make_cluster(shards=1)
    callback = b"function(_, args) return redis.call(unpack(args)) end"
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        connection.call(b"FUNCTION", b"LOAD", b"#!lua name=a\nredis.register_function('run', %b)" % callback)
        dump = connection.call(b"FUNCTION", b"DUMP")
    with cluster.node_client(cluster.primary("0001")) as client, client.pipeline() as transaction:
        transaction.execute_command("FUNCTION", "RESTORE", dump).fcall("run", 0, "SELECT", 1)
        assert "only database 0" in str(transaction.execute(raise_on_error=False)[1])
    assert run_azimuth(cluster.launcher.directory, "failover", "0001").returncode == 0
    with cluster.node_client(cluster.primary("0001")) as client:
        assert client.fcall("run", 0, "SET", "k", 1) == "OK"
        with pytest.raises(ResponseError, match="only database 0"):
            client.fcall("run", 0, "SELECT", 1)


def test_delivery_counts_of_a_user_who_may_not_claim_survive_a_failover(make_cluster) -> None:
    cluster = make_cluster(shards=1)
    for user, access in ("default", "~* &* +@all"), ("reader", "~s +xreadgroup +multi +exec +discard"):
        done = run_azimuth(
            cluster.launcher.directory, "user", "create", user, "--no-password", "--access", access
        )
        assert done.returncode == 0, done.stderr
    host, port = cluster.address(cluster.primary("0001"))
    claim = "XCLAIM", "s", "g", "thief", 0, "1-0"
    with Redis(host, port) as owner, Redis(host, port, username="reader", password="any") as reader:
        owner.xadd("s", {"f": 1}, id="1-0")
        owner.xgroup_create("s", "g", id="0")
        for start in ">000":
            assert reader.xreadgroup("g", "c", {"s": start})
        for sender in (reader, reader.pipeline()):
            with pytest.raises(ResponseError, match="no permissions to run the 'xclaim'"):
                sender.execute_command(*claim).execute()
        assert b"no permissions" in owner.execute_command("ACL", "DRYRUN", "reader", *claim)
    assert run_azimuth(cluster.launcher.directory, "failover", "0001").returncode == 0
    with cluster.node_client(cluster.primary("0001")) as client:
        (entry,) = client.xpending_range("s", "g", "-", "+", 9)
        assert (entry["consumer"], entry["times_delivered"]) == ("c", 4)
