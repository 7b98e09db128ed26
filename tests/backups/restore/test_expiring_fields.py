"""Tests of hash fields that expire while a restore writes key by key. A stock server stands in for the
cluster."""

import os
import time

import pytest

from azimuth.cluster.backups.commands.catalog import no_report
from azimuth.cluster.backups.commands.restore import run, shard_link
from azimuth.cluster.rdb.payload import last_field_expiry
from tests.backups.fake_cluster import fake_launcher, use_as_cluster
from tests.rdb.samples import ENGINES

pytestmark = pytest.mark.process

FIELDS = {b"field-%d" % number: os.urandom(20) for number in range(100)}
FAR_MS = 2**45
in_both_ways = pytest.mark.parametrize("command_bytes_max", [1 << 20, 300], ids=["whole", "in parts"])


def wait_until(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.002)


def expire_now(client, key, *fields):
    """Let fields expire. Unlike with a time in the past, the engine keeps them until active expiry runs."""
    client.hpexpire(key, 1, *fields)
    wait_until(lambda: not client.hexists(key, fields[0]))


def after_each_command(monkeypatch, action):
    """Send a restore's raw commands one by one, and call `action` after each."""
    ask_raw = shard_link.ask_raw

    def ask(client, commands):
        replies = []
        for command in commands:
            replies += ask_raw(client, [command])
            action()
        return replies

    monkeypatch.setattr(shard_link, "ask_raw", ask)


@pytest.fixture(params=ENGINES)
def binary(request, monkeypatch):
    """Return the engine of the source, the temporary engine and the cluster."""
    path = ENGINES[request.param]()
    if path is None:
        pytest.skip(f"needs {request.param}: run `make tools`")
    monkeypatch.setattr(run, "find_engine", lambda configured: path)
    return path


@pytest.fixture
def source(valkey, binary):
    server = valkey("source", binary=binary)
    server.client.execute_command("DEBUG", "SET-ACTIVE-EXPIRE", 0)
    server.client.hset("hash", mapping=FIELDS)
    return server


@pytest.fixture
def cluster(valkey, binary, monkeypatch):
    server = valkey("target", binary=binary)
    server.client.config_set("hz", 500)
    use_as_cluster(server, monkeypatch)
    return server


def restore(source, tmp_path, command_bytes_max):
    source.client.save()
    with run.Target(fake_launcher(tmp_path, tmp_path, command_bytes_max)) as target:
        run.fill(target, [run.file_source(source.directory / "dump.rdb")], run.Restored(), no_report)


@in_both_ways
def test_hash_whose_fields_have_all_expired_may_be_missing(
    source, cluster, tmp_path, monkeypatch, command_bytes_max
):
    source.client.set("text", "stays")
    expire_now(source.client, "hash", *FIELDS)
    after_each_command(monkeypatch, lambda: wait_until(lambda: not cluster.client.exists("hash")))
    restore(source, tmp_path, command_bytes_max)
    assert cluster.client.keys() == [b"text"]


@pytest.mark.parametrize("last_field", ["permanent", "expires later"])
def test_missing_hash_is_an_error_if_a_field_has_not_expired(
    source, cluster, tmp_path, monkeypatch, last_field
):
    *others, last = FIELDS
    expire_now(source.client, "hash", *others)
    if last_field == "expires later":
        source.client.hpexpireat("hash", FAR_MS, last)
    after_each_command(monkeypatch, lambda: cluster.client.delete("hash"))
    with pytest.raises(run.RestoreFailed, match="key 'hash' was written, and is not there"):
        restore(source, tmp_path, 1 << 20)


def test_field_that_expires_while_its_hash_is_read_in_parts_is_not_restored(
    source, cluster, tmp_path, monkeypatch
):
    write_large = run.Target.write_large

    def expire_first(target, client, key, expire_ms):
        expire_now(client, key, b"field-7")
        return write_large(target, client, key, expire_ms)

    monkeypatch.setattr(run.Target, "write_large", expire_first)
    restore(source, tmp_path, 300)
    assert cluster.client.hgetall("hash") == {name: FIELDS[name] for name in FIELDS.keys() - {b"field-7"}}


def test_fields_may_keep_expiring_while_a_large_hash_is_verified(source, cluster, tmp_path, monkeypatch):
    cluster.client.hset("hash", mapping=FIELDS)
    expiring, ask = list(FIELDS)[:5], shard_link.ask_raw

    def expire_and_ask(client, commands):
        if expiring:
            field = expiring.pop()
            for server in (source, cluster):
                expire_now(server.client, "hash", field)
        return ask(client, commands)

    monkeypatch.setattr(shard_link, "ask_raw", expire_and_ask)
    with run.Target(fake_launcher(tmp_path, tmp_path)) as target:
        assert target.holds_large(source.client, b"hash")
        assert not expiring
        cluster.client.hset("hash", "field-99", "another value")
        assert not target.holds_large(source.client, b"hash")


def test_last_field_expiry_is_known_only_if_every_field_expires(source):
    client, (first, *others) = source.client, FIELDS
    client.hset("hash", mapping={first: "a" * 1000, others[0]: 7})  # compressed, and stored as an integer
    assert last_field_expiry(client.dump("hash")) is None
    client.hpexpireat("hash", FAR_MS, *others)
    assert last_field_expiry(client.dump("hash")) is None
    client.hpexpireat("hash", FAR_MS + 1, first)
    assert last_field_expiry(client.dump("hash")) == FAR_MS + 1
