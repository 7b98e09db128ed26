"""MIGRATE from real servers into a cluster, and RESTORE of their payloads."""

import pytest
import redis

from azimuth.cluster.rdb.encoding import encode_time
from tests.e2e.raw import Connection
from tests.rdb import samples
from tests.rdb.samples import AT_MS, BINARIES, contents, dump, fill, lengths, server_of, strings
from tests.support.programs import free_port, run_azimuth
from tests.support.running_cluster import Cluster
from tests.support.stock_engine import redis8_binary, stock_engine
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.e2e, pytest.mark.nightly]
PASSWORD = "a-password-that-is-long-enough"


@pytest.fixture(scope="module", params=["1", "0"], ids=["native", "python"])
def running(request, tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AZIMUTH_NATIVE", request.param)
        with Cluster(tmp_path_factory.mktemp("migrate") / "c") as cluster:
            yield cluster


@pytest.fixture
def address(running):
    host, port = running.address(running.primary())
    with redis.Redis(host, port) as client:
        client.flushall()
    return host, port


@pytest.fixture
def db(address):
    connection = Connection(address)
    yield connection
    connection.close()


@pytest.mark.parametrize("kind", BINARIES)
def test_migrate_brings_every_key(kind, running, address, tmp_path):
    with server_of(kind, tmp_path) as source, redis.Redis(*address) as target:
        fill(source.client, kind)
        expected = contents(source.client)
        source.client.migrate(*address, list(expected), 0, 20_000, copy=True)
        with pytest.raises(redis.ResponseError, match="BUSYKEY"):
            source.client.migrate(*address, ["hash"], 0, 20_000)
        source.client.migrate(*address, list(expected), 0, 20_000, replace=True)
        found = contents(target)
        assert source.client.dbsize() == 0
    # MIGRATE sends the time that is left, so an expiry moves a little.
    assert {key: (at > 0, it) for key, (at, it) in found.items()} == {
        key: (at > 0, it) for key, (at, it) in expected.items()
    }
    running.assert_replicas_agree()


@pytest.mark.skipif(redis8_binary() is None, reason="Redis 8 is not installed")
def test_migrate_works_from_a_server_in_cluster_mode(address, db):
    options = ["--cluster-enabled", "yes", "--cluster-port", str(free_port()), "--bind", "127.0.0.1"]
    with stock_engine(redis8_binary(), *options) as source, source.connect() as client:
        client.call(b"CLUSTER", b"ADDSLOTSRANGE", b"0", b"16383")
        wait_until(lambda: client.call(b"SET", b"k", b"v") == b"OK", "the source serves")
        assert client.call(b"MIGRATE", address[0].encode(), b"%d" % address[1], b"k", b"0", b"20000") == b"OK"
    assert db.call("GET", "k") == b"v"


def test_payloads_are_converted_inside_a_transaction(db):
    fields = (lengths(1) + strings(b"%d" % n, b"v") for n in range(50_000))  # takes several turns
    large = dump(12, 24, encode_time(AT_MS), lengths(50_000), *fields)
    db.call("MULTI")
    db.call("RESTORE", "{k}1", 0, dump(11, 0, strings(b"old")))
    db.call("RESTORE-ASKING", "{k}2", 0, dump(11, 0, strings(b"asked")))
    db.call("RESTORE", "{k}3", 0, large)
    db.call("MGET", "{k}1", "{k}2")
    db.call("HPEXPIRETIME", "{k}3", "FIELDS", 1, 49_999)
    assert db.call("EXEC") == [b"OK", b"OK", b"OK", [b"old", b"asked"], [AT_MS]]


def test_refused_payloads_get_a_definite_error(db):
    field = samples.compressed_run(65_737) + strings(b"v")
    module = (samples.module_id("ReJSON-RL"), samples.MODULE_ITEMS)
    for payload, words in [
        (dump(80, 22, lengths(1), field, encode_time(AT_MS)), "exceeds 65536 bytes"),
        (dump(12, 24, encode_time(AT_MS), lengths(1, 1), field), "exceeds 65536 bytes"),
        (dump(11, 7, *module), "module type ReJSON-RL"),
        (dump(14, 7, *module), "module type ReJSON-RL"),
        (dump(14, 0, strings(b"v"))[:-1] + b"?", "version or checksum are wrong"),
    ]:
        assert words in str(db.call("RESTORE", "k", 0, payload))
    assert db.call("EXISTS", "k") == 0


def test_migrate_logs_in_and_selects_a_database_on_a_follower_of_a_plain_cluster(make_cluster, tmp_path):
    cluster = make_cluster(shards=1, plain=True)
    words = ["user", "create", "app", "--access", "~* +@all", "--password-file", "-"]
    assert run_azimuth(cluster.launcher.directory, *words, stdin=PASSWORD).returncode == 0
    leader = cluster.address(cluster.primary())
    follower = next(address for address in cluster.addresses if address != leader)
    with server_of("redis8", tmp_path) as source:
        source.client.hset("k", "field", "value")
        source.client.hpexpireat("k", AT_MS, "field")
        migrate = ["MIGRATE", *follower, "k", 3, 20_000]
        with pytest.raises(redis.RedisError, match="NOAUTH"):
            source.client.execute_command(*migrate)
        source.client.execute_command(*migrate, "AUTH2", "app", PASSWORD)
    with redis.Redis(*leader, db=3, username="app", password=PASSWORD) as target:
        assert target.hpexpiretime("k", "field") == [AT_MS]
