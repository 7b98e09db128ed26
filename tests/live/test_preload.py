"""Tests on a stock engine that the comparison of preloaded keys finds every kind of change."""

import random

import pytest
import redis

from azimuth.cluster.live.clients.raw_client import OPEN
from azimuth.cluster.live.preload import KINDS, LARGE_EVERY, PREFIX, PreloadedKeys
from azimuth.cluster.system.valkey.binary import find_engine
from tests.support.programs import free_port
from tests.support.stock_engine import stock_engine

pytestmark = pytest.mark.process

CHANGES = {
    b"string": ("APPEND", "x"),
    b"counter": ("INCR",),
    b"hash": ("HSET", 1, "x"),
    b"list": ("LSET", 1, "x"),
    b"set": ("SPOP",),
    b"zset": ("ZPOPMIN",),
    b"stream": ("XADD", "*", "f", "v"),
    b"bitmap": ("SETBIT", 1, 1),
    b"hll": ("PFADD", "x"),
    b"geo": ("ZPOPMIN",),
}


def name_of(number):
    return b"%s:%s:%d" % (PREFIX, KINDS[number % len(KINDS)], number)


@pytest.fixture
def loaded():
    host, port = address = "127.0.0.1", free_port()
    with (
        stock_engine(str(find_engine(None)), "--bind", host, "--port", str(port)),
        redis.Redis(*address) as db,
    ):
        keys = PreloadedKeys(LARGE_EVERY * len(KINDS), lambda: dict.fromkeys(range(16384), address), OPEN)
        keys.load()
        assert keys.differences() == []
        yield keys, db


def test_changed_values_types_and_expiry_times_and_missing_keys_are_found(loaded):
    keys, db = loaded
    changed = [name_of(number) for number in (*range(10), *range(LARGE_EVERY - 1, keys.count, LARGE_EVERY))]
    for name in changed:
        command, *arguments = CHANGES[name.split(b":")[1]]
        db.execute_command(command, name, *arguments)
    changed += map(name_of, range(20, 25))
    assert db.persist(name_of(20)) and db.expire(name_of(21), 10_000) and db.set(name_of(22), "a string")
    assert db.pexpireat(name_of(23), db.pexpiretime(name_of(23)) + 1) and db.delete(name_of(24))
    assert sorted(text.split()[0].encode() for text in keys.differences()) == sorted(changed)


def test_outdated_copy_is_found_after_keys_were_rewritten_and_deleted(loaded):
    keys, db = loaded
    db.eval("for _, key in ipairs(redis.call('KEYS', '*')) do redis.call('COPY', key, key, 'DB', 1) end", 0)
    keys.change_some(random.Random(1))
    assert keys.describe_differences() == ""
    db.swapdb(0, 1)
    found = "; ".join(keys.differences())
    assert "exists although it was deleted" in found and "has the value" in found
