"""Writes whose result depends on the engine's process survive a failover unchanged, on real nodes."""

import pytest

from tests.e2e.raw import Connection
from tests.support.programs import azimuth

pytestmark = pytest.mark.e2e

PASSWORD = "a-password-of-some-length"
LIBRARY = (
    "#!lua name=lib\nredis.register_function('f', function(_, args) return redis.call(unpack(args)) end)"
)
WAYS = ("direct", "transaction", "script", "function")


def connect(cluster, node, user=None):
    connection = Connection(cluster.address(node))
    if user:
        assert connection.call("AUTH", user, PASSWORD) == b"OK"
    return connection


def send(connection, way, command):
    words = command.split()
    if way == "script":
        return connection.call("EVAL", f"return redis.call('{words[0]}', unpack(ARGV))", 0, *words[1:])
    if way == "function":
        return connection.call("FCALL", "f", 0, *words)
    if way == "direct":
        return connection.call(*words)
    assert [connection.call("MULTI"), connection.call(*words)] == [b"OK", b"QUEUED"]
    (reply,) = connection.call("EXEC")
    return reply


def expire_field(connection, key):
    """Return once the field `a` is expired. The engine removes it up to a second later."""
    assert connection.call("HSETEX", key, "PX", 1, "FIELDS", 1, "a", "old") == 1
    while connection.call("HEXISTS", key, "a"):
        pass


def write(connection, way):
    """Run commands that a stock replica would execute differently, on keys that begin with `{way}`."""
    key = f"{{{way}}}"
    connection.call("SADD", f"{key}set", *(f"job{number}" for number in range(300)))
    assert send(connection, way, f"SORT {key}set BY {key}none* ALPHA STORE {key}list") == 300

    connection.call("HSET", f"{key}source", "b", 1)
    expire_field(connection, f"{key}source")
    assert send(connection, way, f"COPY {key}source {key}copy") == 1
    assert connection.call("HINCRBY", f"{key}copy", "a", 1) == 1

    for name, command in (("deleted", "HDEL {} a b"), ("kept", "HSETEX {} KEEPTTL FIELDS 1 a 1")):
        connection.call("HSET", key + name, "b" if name == "deleted" else "a", 1)
        connection.call("PEXPIREAT", key + name, 99999999999999)
        expire_field(connection, key + name)
        assert send(connection, way, command.format(key + name)) == 1
        connection.call("HSET", key + name, "c", 1)


def read(connection, ways):
    commands = ["LRANGE @list 0 -1", "HMGET @copy a b", "PEXPIRETIME @deleted", "PEXPIRETIME @kept"]
    return [connection.call(*each.replace("@", f"{{{way}}}").split()) for way in ways for each in commands]


@pytest.mark.feature("reference/rewritten-commands")
@pytest.mark.parametrize("native", ["1", "0"])
def test_results_are_the_same_after_a_failover(make_cluster, monkeypatch, native):
    monkeypatch.setenv("AZIMUTH_NATIVE", native)
    cluster = make_cluster(shards=1)
    primary = cluster.primary()
    connection = connect(cluster, primary)
    assert connection.call("CONFIG", "SET", "hz", 1) == b"OK"
    assert connection.call("FUNCTION", "LOAD", LIBRARY) == b"lib"
    for way in WAYS:
        write(connection, way)
    before = read(connection, WAYS)
    azimuth(cluster, "failover", "0001")
    assert read(connect(cluster, cluster.primary(but=primary)), WAYS) == before


def test_results_survive_a_failover_for_a_user_without_scripts_at_a_follower(make_cluster):
    cluster = make_cluster(plain=True)
    leader = cluster.primary()
    follower = next(node for node in cluster.launcher.node_ids() if node != leader)
    assert connect(cluster, leader).call("CONFIG", "SET", "hz", 1) == b"OK"
    rights = "~* +@all -@scripting -@dangerous +sort -hpersist"
    azimuth(cluster, "user", "create", "app", "--access", rights, "--password-file", "-", stdin=PASSWORD)
    connection = connect(cluster, follower, "app")
    for way in WAYS[:2]:
        write(connection, way)

    assert str(connection.call("EVAL", "return 1", 0)).startswith("NOPERM")
    forbidden = ("HPERSIST", "hash", "FIELDS", 2, "a", "b")
    assert str(connection.call(*forbidden)).startswith("NOPERM")
    replies = [connection.call(*words) for words in (["MULTI"], ["SET", "k", 1], forbidden, ["EXEC"])]
    assert str(replies[-1]).startswith("EXECABORT") and connection.call("GET", "k") is None

    before = read(connection, WAYS[:2])
    azimuth(cluster, "failover", "0001")
    assert read(connect(cluster, cluster.primary(but=leader), "app"), WAYS[:2]) == before


def test_a_write_next_to_a_client_pause_sees_the_same_expired_keys_as_replicas(make_cluster):
    cluster = make_cluster(shards=1)
    primary = cluster.primary()
    connection = connect(cluster, primary)
    connection.call("CONFIG", "SET", "hz", 1)
    connection.call("SADD", "{k}lasting", "a")
    connection.call("SADD", "{k}expiring", "b")
    connection.call("PEXPIRE", "{k}expiring", 1)
    expire_field(connection, "clock")  # more than a millisecond passes, and the key is not accessed
    for words in ("MULTI", "CLIENT PAUSE 0 WRITE", "SUNIONSTORE {k}union {k}lasting {k}expiring"):
        connection.call(*words.split())
    assert connection.call("EXEC") == [b"OK", 1]
    azimuth(cluster, "failover", "0001")
    assert connect(cluster, cluster.primary(but=primary)).call("SMEMBERS", "{k}union") == [b"a"]
