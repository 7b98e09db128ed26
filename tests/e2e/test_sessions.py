"""Tests of connection and server commands (WAIT, CLIENT, CONFIG, INFO and others) on real nodes and
engines."""

import os
import re
import signal
from collections.abc import Iterator
from contextlib import closing

import hiredis
import pytest

from tests.e2e.raw import Connection, code, slot_of
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.e2e


@pytest.fixture
def connect(cluster: RunningCluster) -> Iterator[list[Connection]]:
    """Yield three connections to the node that owns the keys with the tag {here}."""
    address = cluster.address(cluster.primary("0002"))
    made = [Connection(address) for _ in range(3)]
    yield made
    for connection in made:
        connection.close()


def test_wait_does_not_count_a_replica_that_lacks_the_write(
    cluster: RunningCluster, connect: list[Connection]
) -> None:
    one, primary = connect[0], cluster.primary("0002")
    for number in range(200):  # so that the native path has the log
        one.call("SET", "{here}waited", number)
    assert one.call("WAIT", 2, 0) == 2
    other = next(node.id for node in cluster.launcher.topology.shard("0002").nodes if node.id != primary)
    cluster.launcher.pause([other])
    try:
        assert one.call("SET", "{here}waited", "more") == b"OK"
        assert one.call("WAIT", 1, 0) == 1  # the running replica can need more than 50 ms to apply it
        assert one.call("WAIT", 2, 50) == 1
    finally:
        cluster.launcher.resume([other])


def test_a_client_chooses_which_replies_it_gets(connect: list[Connection]) -> None:
    one = connect[0]
    one.send("CLIENT", "REPLY", "OFF")
    one.send("SET", "{here}silent", "1")
    one.send("NOSUCH")
    one.send("PING")
    one.send("CLIENT", "REPLY", "ON")
    assert one.read() == b"OK"
    assert one.call("GET", "{here}silent") == b"1"
    one.send("CLIENT", "REPLY", "SKIP")
    one.send("INCR", "{here}silent")
    one.send("GET", "{here}silent")
    assert one.read() == b"2"
    one.send("CLIENT", "REPLY", "SKIP")
    one.send("PING")
    one.send("ECHO", "heard")
    assert one.read() == b"heard"
    assert str(one.call("CLIENT", "REPLY", "PERHAPS")) == "ERR syntax error"


def test_blocked_client_receives_invalidations(connect: list[Connection]) -> None:
    tracking, other, _ = connect
    other.call("SET", "{here}seen", 1)
    tracking.call("HELLO", 3)
    assert [tracking.call("CLIENT", "TRACKING", "ON"), tracking.call("GET", "{here}seen")] == [b"OK", b"1"]
    tracking.send("BLPOP", "{here}nothing", 0)
    other.call("SET", "{here}seen", 2)
    assert tracking.read() == [b"invalidate", [b"{here}seen"]]


def test_a_blocked_client_is_unblocked_by_another(connect: list[Connection]) -> None:
    blocked, other, _ = connect
    number = blocked.call("CLIENT", "ID")
    assert isinstance(number, int)
    assert other.call("CLIENT", "UNBLOCK", number) == 0, "it is not blocked"
    blocked.send("BLPOP", "{here}nothing", 0)
    wait_until(lambda: other.call("CLIENT", "UNBLOCK", number) == 1, "it blocks, and is unblocked")
    assert blocked.read() is None
    blocked.send("BLPOP", "{here}nothing", 0)
    wait_until(lambda: other.call("CLIENT", "UNBLOCK", number, "ERROR") == 1, "once more, with an error")
    assert str(blocked.read()).startswith("UNBLOCKED ")
    assert blocked.call("PING") == b"PONG"
    assert isinstance(other.call("CLIENT", "UNBLOCK", "x"), hiredis.ReplyError)


@pytest.mark.feature("operate/settings")
def test_a_parameter_that_a_client_sets_holds_on_all_nodes(
    cluster: RunningCluster, connect: list[Connection]
) -> None:
    running, other, third = connect
    assert running.call("CONFIG", "SET", "hash-max-ziplist-entries", 2, "lua-time-limit", 50) == b"OK"
    everywhere = [Connection(address) for address in cluster.addresses]
    known = [b"hash-max-listpack-entries", b"2"]
    wait_until(lambda: all(one.call("CONFIG", "GET", known[0]) == known for one in everywhere), "all have it")
    for one in everywhere:
        one.close()

    other.call("MULTI")
    endless = "redis.register_function('endless', function() while true do end end)"
    assert running.call("FUNCTION", "LOAD", f"#!lua name=endless\n{endless}") == b"endless"
    running.send("FCALL", "endless", 0)
    wait_until(lambda: code(third.call("PING")) == "BUSY", "the script counts as busy")
    assert code(other.call("SET", "{here}busy", 1)) == "BUSY"
    assert cluster.admin.engine_reports([cluster.primary("0002")]), "asking for metrics now does no harm"
    assert "b'endless'" in str(third.call("FUNCTION", "STATS")), "which one it is"
    assert third.call("FUNCTION", "KILL") == b"OK"
    assert "killed" in str(running.read())
    assert code(other.call("EXEC")) == "EXECABORT"
    assert third.call("GET", "{here}busy") is None
    assert third.call("FUNCTION", "DELETE", "endless") == b"OK"
    assert running.call("CONFIG", "SET", "hash-max-ziplist-entries", 512, "lua-time-limit", 5000) == b"OK"


def test_clients_get_busy_while_a_script_runs_and_not_after_it(
    cluster: RunningCluster, connect: list[Connection]
) -> None:
    running, other, _ = connect
    primary = cluster.primary("0002")
    assert running.call("CONFIG", "SET", "lua-time-limit", 50) == b"OK"
    running.send("EVAL", "while true do end", 0)
    wait_until(lambda: cluster.admin.statuses([primary])[primary].blocked, "the node has noticed the script")
    engine_pid = cluster.engine_pid(primary)
    os.kill(engine_pid, signal.SIGSTOP)  # the engine is as silent as during a script's slow command
    try:
        assert code(other.call("GET", "{here}after")) == "BUSY"
    finally:
        os.kill(engine_pid, signal.SIGCONT)
    assert other.call("SCRIPT", "KILL") == b"OK"
    assert "killed" in str(running.read())
    replies = set()
    for _ in range(20):
        for number in range(500):
            for connection in connect:
                connection.send("SET", "{here}after", number)
        replies |= {code(connection.read()) for _ in range(500) for connection in connect}
    assert running.call("CONFIG", "SET", "lua-time-limit", 5000) == b"OK"
    assert replies == {""}


def test_writes_are_held_back_during_a_pause(connect: list[Connection]) -> None:
    writer, reader, admin = connect
    assert admin.call("SET", "{here}paused", "before") == b"OK"
    assert admin.call("CLIENT", "PAUSE", 60_000, "WRITE") == b"OK"
    writer.send("SET", "{here}paused", "after")
    for _ in range(20):
        assert reader.call("GET", "{here}paused") == b"before"
    assert admin.call("CLIENT", "UNPAUSE") == b"OK"
    assert writer.read() == b"OK"
    assert reader.call("GET", "{here}paused") == b"after"
    assert admin.call("CLIENT", "PAUSE", 200) == b"OK"
    assert reader.call("GET", "{here}paused") == b"after", "it has waited, not failed"
    assert "out of range" in str(admin.call("CLIENT", "PAUSE", "x"))


def test_keys_are_found_by_slot(connect: list[Connection]) -> None:
    one = connect[0]
    slot = slot_of("{here}")
    for number in range(2500):
        one.send("SET", f"{{here}}{number}", number)
        one.send("SET", f"elsewhere{number}", number)
    assert {code(one.read()) for _ in range(5000)} == {"", "MOVED"}
    elsewhere = sum(slot_of(f"elsewhere{number}") == slot for number in range(2500))
    assert one.call("CLUSTER", "COUNTKEYSINSLOT", slot) == 2500 + elsewhere
    some = one.call("CLUSTER", "GETKEYSINSLOT", slot, 10)
    assert isinstance(some, list) and len(set(some)) == 10
    assert all(slot_of(key.decode()) == slot for key in some)
    assert "Invalid slot" in str(one.call("CLUSTER", "COUNTKEYSINSLOT", 16384))
    assert one.call("PING") == b"PONG"


def test_a_message_published_at_a_replica_reaches_every_client(cluster: RunningCluster) -> None:
    nodes = cluster.launcher.node_ids()
    primary = cluster.primary()
    replica = next(node for node in nodes if node != primary)
    listeners = {node: Connection(cluster.address(node)) for node in nodes}
    for listener in listeners.values():
        assert listener.call("SUBSCRIBE", "news") == [b"subscribe", b"news", 1]
    publisher = Connection(cluster.address(replica))
    assert publisher.call("PUBLISH", "news", "from a replica") == 1, "as many hear it on this node"
    for listener in listeners.values():
        assert listener.read() == [b"message", b"news", b"from a replica"]
        listener.close()
    assert publisher.call("PING") == b"PONG"
    publisher.close()


@pytest.mark.parametrize("protocol", [2, 3])
def test_a_transaction_may_subscribe(connect: list[Connection], protocol: int) -> None:
    one, other, _ = connect
    one.call("HELLO", protocol)
    one.call("MULTI")
    assert [one.call("SET", "{here}k", 1), one.call("SUBSCRIBE", "{here}news")] == [b"QUEUED"] * 2
    assert one.call("EXEC") == [b"OK", [b"subscribe", b"{here}news", 1]]
    assert other.call("PUBLISH", "{here}news", "m") == 1
    assert one.read() == [b"message", b"{here}news", b"m"]


def test_a_client_that_monitors_sees_commands_and_what_scripts_do(connect: list[Connection]) -> None:
    monitor, other, _ = connect
    assert monitor.call("MONITOR") == b"OK"
    other.call("SET", "{here}k", 1)
    other.call("AUTH", "secret")
    assert b'"SET" "{here}k" "1"' in monitor.read()
    assert b'"AUTH" "(redacted)"' in monitor.read()
    script = "return redis.call('get', KEYS[1])"

    def seen() -> bool:
        """Run a script and return whether its commands are shown. The engine is asked for them only after
        MONITOR starts."""
        other.call("EVAL", script, 1, "{here}k")
        other.call("ECHO", "end")
        lines = [monitor.read()]
        while b"end" not in lines[-1]:
            lines.append(monitor.read())
        return any(b'lua] "get" "{here}k"' in line for line in lines)

    wait_until(seen, "a script's commands are shown")


@pytest.mark.parametrize("protocol", [2, 3])
def test_invalidations_reach_another_connection(connect: list[Connection], protocol: int) -> None:
    reader, listener, other = connect
    listener.call("HELLO", protocol)
    number = listener.call("CLIENT", "ID")
    assert isinstance(number, int)
    if protocol == 2:
        listener.call("SUBSCRIBE", "__redis__:invalidate")
    kind = [b"message", b"__redis__:invalidate"] if protocol == 2 else [b"invalidate"]
    assert reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", number) == b"OK"
    assert reader.call("CLIENT", "GETREDIR") == number
    other.call("MSET", "{here}read", 1, "{here}not", 1)
    reader.call("GET", "{here}read")
    other.call("MSET", "{here}not", 2, "{here}read", 2)
    assert listener.read() == [*kind, [b"{here}read"]]
    assert reader.call("CLIENT", "TRACKING", "OFF") == b"OK"
    assert reader.call("GET", "{here}read") == b"2"


def test_scripts_that_only_read_pass_a_pause_of_writes(connect: list[Connection]) -> None:
    writer, reader, admin = connect
    library = (
        "#!lua name=paused\n"
        "redis.register_function('count', function(keys) return redis.call('INCR', keys[1]) end)\n"
        "redis.register_function{function_name='look', flags={'no-writes'},"
        " callback=function(keys) return redis.call('EXISTS', keys[1]) end}"
    )
    assert admin.call("FUNCTION", "LOAD", library) == b"paused"
    digest = admin.call("SCRIPT", "LOAD", "#!lua flags=no-writes\nreturn 7")
    assert isinstance(digest, bytes)
    assert admin.call("CLIENT", "PAUSE", 3_600_000, "WRITE") == b"OK"
    try:
        writer.send("FCALL", "count", 1, "{here}n")
        wait_until(lambda: "blocked_clients:1" in str(admin.call("INFO", "clients")), "the writer waits")
        assert reader.call("EVALSHA", digest, 0) == 7
        assert reader.call("FCALL", "look", 1, "{here}n") == 0
    finally:
        admin.call("CLIENT", "UNPAUSE")
    assert writer.read() == 1


def test_a_write_is_not_queued_while_memory_is_full(connect: list[Connection]) -> None:
    one, admin, _ = connect
    try:
        for limit, queued, executed in ((1, "OOM", "EXECABORT"), (1 << 40, "", "")):
            assert admin.call("CONFIG", "SET", "maxmemory", limit) == one.call("MULTI") == b"OK"
            assert one.call("GET", "{here}n") == b"QUEUED"
            assert code(one.call("INCR", "{here}n")) == queued
            assert code(one.call("EXEC")) == executed
    finally:
        admin.call("CONFIG", "SET", "maxmemory", 0)
    assert one.call("KEYS", "*") == [b"{here}n"] and one.call("GET", "{here}n") == b"1"


@pytest.mark.parametrize("at_primary", [True, False])
def test_slow_log_with_threshold_zero_fills_up_and_names_the_client(
    cluster: RunningCluster, at_primary: bool
) -> None:
    primary = cluster.primary("0002")
    nodes = cluster.launcher.topology.shard(cluster.launcher.node(primary).shard).nodes
    with cluster.node_client(next(one.id for one in nodes if (one.id == primary) == at_primary)) as client:
        client.readonly()
        client.client_setname("asker")
        client.config_set("slowlog-log-slower-than", 0, "slowlog-max-len", 30)
        try:
            for _ in range(30):
                client.get("{here}k")
            client.eval("return redis.call('strlen', KEYS[1])", 1, "{here}k")
            entries = client.slowlog_get(-1)
            assert client.config_get("slowlog-max-len") == {"slowlog-max-len": "30"}
        finally:
            client.config_set("slowlog-log-slower-than", 10_000, "slowlog-max-len", 128)
    ours = [entry for entry in entries if "{here}k" in str(entry["command"])]
    assert len(entries) == 30 and "strlen {here}k" in str(ours[1]["command"])
    assert all("asker" in str(entry["client_name"]) for entry in ours), ours


def test_slow_log_returns_the_requested_count_among_the_nodes_own_entries(connect: list[Connection]) -> None:
    one = connect[0]
    try:
        one.call("CONFIG", "SET", "slowlog-log-slower-than", 0)  # this also logs a ROLE after each command
        for number in range(30):
            one.call("GET", f"{{here}}{number}")
        one.call("CONFIG", "SET", "slowlog-log-slower-than", -1)
        whole = one.call("SLOWLOG", "GET", -1)

        def engine_calls() -> int:
            return int(re.findall(rb"slowlog\|get:calls=(\d+)", one.call("INFO", "commandstats"))[0])

        def needs_second_attempt() -> bool:
            before = engine_calls()
            for words in ("SLOWLOG GET 20", "CLIENT REPLY SKIP", "SLOWLOG GET 20", "ECHO behind"):
                one.send(*words.split())
            assert [one.read(), one.read()] == [whole[:20], b"behind"]
            return engine_calls() - before == 4

        wait_until(needs_second_attempt, "both commands have fetched too few entries at first")
        assert one.call("SLOWLOG", "GET", 1) == whole[:1]
    finally:
        one.call("CONFIG", "SET", "slowlog-log-slower-than", 10_000)


def test_commands_answered_by_the_node_appear_in_commandstats(connect: list[Connection]) -> None:
    one = connect[0]
    for words in ("CONFIG RESETSTAT", "ECHO a", "ECHO b", "SELECT 99", "CLIENT ID"):
        one.call(*words.split())
    counted = str(one.call("INFO", "commandstats"))
    assert "cmdstat_echo:calls=2," in counted and "cmdstat_role" not in counted
    assert re.search(r"cmdstat_select:calls=1,[\w=,.]+failed_calls=1", counted)
    assert str(one.call("LATENCY", "HISTOGRAM", "client")).startswith("[b'client|id', [b'calls', 1,")


def test_an_expired_key_that_no_client_reads_is_not_removed_during_a_pause(connect: list[Connection]) -> None:
    one = connect[0]
    try:
        for words in ("MULTI", "SET {here}k v PX 2000", "SET {here}later v PX 3000"):
            one.call(*words.split())
        one.call("CLIENT", "PAUSE", 3600000, "WRITE")
        one.call("EXEC")
        wait_until(lambda: one.call("GET", "{here}later") is None, "both keys have expired")
        assert one.call("DBSIZE") == 1
    finally:
        one.call("CLIENT", "UNPAUSE")
    wait_until(lambda: one.call("DBSIZE") == 0, "it is removed")


def test_keys_stay_tracked_when_tracking_is_redirected(connect: list[Connection]) -> None:
    reader, first, second = connect
    for one in connect:
        one.call("HELLO", 3)
    reader.call("CLIENT", "TRACKING", "ON")
    reader.call("MGET", "{here}a", "{here}b", "{here}c")
    first.call("SET", "{here}a", 1)
    assert [reader.call("PING"), reader.read()] == [[b"invalidate", [b"{here}a"]], b"PONG"]
    for listener, key in ((first, b"{here}b"), (second, b"{here}c")):
        assert (
            reader.call("CLIENT", "TRACKING", "ON", "REDIRECT", str(listener.call("CLIENT", "ID"))) == b"OK"
        )
        assert reader.call("SET", key, 1) == b"OK"
        assert listener.read() == [b"invalidate", [key]]


def test_commands_rejected_by_the_node_count_as_rejected_calls(connect: list[Connection]) -> None:
    one = connect[0]
    one.call("HELLO", 3)  # in RESP3 the first section follows `txt:`
    for words in ("CONFIG RESETSTAT", "MGET {here}a", "MGET a b", "MGET", "NOSUCH", "CLIENT NO-EVICT ON"):
        one.call(*words.split())
    assert re.search(r"flags=e .* tot-cmds=4\b", str(one.call("CLIENT", "INFO")))
    assert re.search(r"mget:calls=1,[\w=,.]+rejected_calls=2", str(one.call("INFO", "commandstats")))
    assert "errorstat_CROSSSLOT:count=1" in str(one.call("INFO", "errorstats"))


@pytest.mark.parametrize("blocks", ["BLPOP {here}none 0", "WAIT 9 0"])
def test_a_client_that_is_listed_as_blocked_can_be_unblocked(
    cluster: RunningCluster, connect: list[Connection], blocks: str
) -> None:
    admin = connect[0]
    for _ in range(30):
        with closing(Connection(cluster.address(cluster.primary("0002")))) as blocked:
            number, unblocked = str(blocked.call("CLIENT", "ID")), False
            blocked.send(*blocks.split())
            while not unblocked:
                admin.send("CLIENT", "LIST", "ID", number)
                listed, unblocked = admin.call("CLIENT", "UNBLOCK", number, "ERROR"), admin.read() == 1
                assert unblocked or "flags=b" not in str(listed)
            assert code(blocked.read()) == "UNBLOCKED" and blocked.call("PING") == b"PONG"


def test_info_reports_the_nodes_process_and_shard(cluster: RunningCluster) -> None:
    histories = set()
    for node in cluster.launcher.topology.nodes:
        with cluster.node_client(node.id) as client:
            told = client.info("everything")
        assert told["process_id"] == cluster.launcher.running()[node.id].pid
        assert told["config_file"].endswith("cluster.toml") and told["cluster_known_nodes"] == 6
        histories.add((node.shard, told["master_replid"]))
    assert len(histories) == 2
