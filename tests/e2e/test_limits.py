"""Limits at their real sizes: commands within them keep the primary, and refusals keep the connection."""

import socket
from collections.abc import Callable, Iterator

import hiredis
import pytest

from azimuth.cluster.front.clients.memory_budget import STALLED_SHARE
from tests.e2e.raw import Connection, code
from tests.support.running_cluster import RunningCluster
from tests.support.waiting import DEADLINE_S, wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.timeout(600)]
MB = 1 << 20
GROUP = "g" * 20_000  # every delivered entry logs this name, so that few entries make large effects
ENTRIES = 5_000


@pytest.fixture
def shard(make_cluster: Callable[..., RunningCluster]) -> RunningCluster:
    return make_cluster(shards=1)


@pytest.fixture
def db(shard: RunningCluster) -> Iterator[Connection]:
    """A connection to the primary, which must still be the primary after the test."""
    primary = shard.primary()
    connection = Connection(shard.address(primary))
    yield connection
    assert connection.call("SET", "last", 1) == b"OK" and shard.primary() == primary
    connection.close()


def add_entries(db: Connection, count: int) -> None:
    script = "for i = 1, ARGV[1] do redis.call('XADD', KEYS[1], i .. '-1', 'n', i) end"
    assert db.call("EVAL", script, 1, "s", count) is None


def test_a_backlog_is_read_and_claimed_in_parts(db: Connection) -> None:
    db.call("XGROUP", "CREATE", "s", GROUP, "$", "MKSTREAM")
    add_entries(db, ENTRIES)
    ids = []
    while reply := db.call("XREADGROUP", "GROUP", GROUP, "first", "STREAMS", "s", ">"):
        ids += [entry[0] for entry in reply[0][1]]
    assert ids == [b"%d-1" % number for number in range(1, ENTRIES + 1)]
    assert "it was not executed" in str(db.call("XCLAIM", "s", GROUP, "second", 0, *ids, "JUSTID"))
    cursor, claimed = b"0", []
    while cursor != b"0-0":
        cursor, part, _ = db.call("XAUTOCLAIM", "s", GROUP, "third", 0, cursor, "COUNT", 10**6, "JUSTID")
        claimed += part
    assert claimed == ids


def test_blocked_consumers_that_are_served_together_may_write_any_amount(
    shard: RunningCluster, db: Connection
) -> None:
    consumers = [Connection(shard.address(shard.primary())) for _ in range(5)]
    for number, consumer in enumerate(consumers):
        db.call("XGROUP", "CREATE", "s", f"{GROUP}{number}", "$", "MKSTREAM")
        consumer.send("XREADGROUP", "GROUP", f"{GROUP}{number}", "c", "BLOCK", 0, "STREAMS", "s", ">")
    wait_until(lambda: b"blocked_clients:5" in db.call("INFO", "clients"), "the consumers block")
    add_entries(db, 1000)
    for consumer in consumers:
        assert len(consumer.read()[0][1]) == 1000
        consumer.close()


def test_spop_of_too_many_bytes_is_refused(db: Connection) -> None:
    for number in range(100):
        assert db.call("SADD", "set", b"%d" % number + bytes(MB)) == 1
    assert "it was not executed" in str(db.call("SPOP", "set", 90))
    assert len(db.call("SPOP", "set", 10)) == 10
    assert len(db.call("SPOP", "set", 90)) == 90, "to pop the whole set logs one deletion"
    assert db.call("SPOP", "set", 2) == []
    db.call("SET", "string", 1)
    assert code(db.call("SPOP", "string", 2)) == "WRONGTYPE"


def test_pipelined_scripts_may_write_any_amount(db: Connection) -> None:
    script = "for i = 1, 3 do redis.call('SET', KEYS[1], string.rep('x', 2^20)) end return 1"
    db.send("EVAL", "local n = 0 for i = 1, 1e7 do n = n + i end", 0)  # the other scripts queue up meanwhile
    for _ in range(40):
        db.send("EVAL", script, 1, "k")
    assert [db.read() for _ in range(41)] == [None] + [1] * 40


def test_keys_that_expire_together_may_write_any_amount(db: Connection) -> None:
    for number in range(90):
        assert db.call("SET", b"%d" % number + bytes(MB), 1) == b"OK"
    expiry_ms = int(db.call("TIME")[0]) * 1000 + 8000
    for number in range(90):
        assert db.call("PEXPIREAT", b"%d" % number + bytes(MB), expiry_ms) == 1
    wait_until(lambda: db.call("DBSIZE") == 0, "the keys expire")


def test_keys_that_are_evicted_together_may_write_any_amount(db: Connection) -> None:
    for number in range(100):
        assert db.call("SET", b"%d" % number + bytes(MB), 1) == b"OK"
    assert db.call("CONFIG", "SET", "maxmemory-policy", "allkeys-random", "maxmemory", "1mb") == b"OK"
    wait_until(lambda: db.call("DBSIZE") == 0, "the keys are evicted")
    assert db.call("CONFIG", "SET", "maxmemory", "1gb") == b"OK"


@pytest.mark.feature("reference/limits")
def test_a_script_that_writes_too_much_is_undone_with_a_definite_error(shard: RunningCluster) -> None:
    db = Connection(shard.address(shard.primary()))
    db.call("SET", "k", "old")
    script = "for i = 1, 80 do redis.call('SET', KEYS[1], string.rep('x', 2^20)) end"
    assert str(db.call("EVAL", script, 1, "k")).startswith("ERR A script or transaction changed more than")
    assert db.call("ECHO", "open") == b"open"
    db.close()
    client = shard.raw_client()
    assert client.until_answered("k", "GET", "k") == b"old"
    client.close()


def test_huge_reply_reaches_a_client_that_reads_and_only_such_a_client(
    shard: RunningCluster, db: Connection
) -> None:
    value = bytes(6 * MB)
    count = int(db.call("CONFIG", "GET", "maxmemory-clients")[1]) // STALLED_SHARE // len(value) + 8
    db.call("SET", "k", value)
    assert db.call("MGET", *["k"] * count) == [value] * count
    db.call("READONLY")  # takes the connection out of the C core
    assert db.call("MGET", *["k"] * count) == [value] * count
    with socket.create_connection(shard.address(shard.primary()), DEADLINE_S) as idle:
        idle.sendall(hiredis.pack_command(("CLIENT", "SETNAME", "idle")))
        assert idle.recv(5) == b"+OK\r\n"
        idle.sendall(hiredis.pack_command(("MGET", *["k"] * count)))
        wait_until(lambda: b"name=idle" not in db.call("CLIENT", "LIST"), "the client is disconnected")


def test_too_many_arguments_are_refused(db: Connection) -> None:
    assert "exceeds 1048576 arguments" in str(db.call("RPUSH", "list", *[b"1"] * 1_100_000))
    assert db.call("EXISTS", "list") == 0
