"""A script or function cannot give an expiry time to a hash field whose name exceeds the limit."""

import random

import hiredis
import pytest

from azimuth.cluster.rdb.values import EXPIRING_FIELD_BYTES_MAX
from tests.engine.rewriting_front import WAYS, Front
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

IN_LUA = [way for way in WAYS if way != "direct"]
LONGEST = random.Random(1).randbytes(EXPIRING_FIELD_BYTES_MAX)
SETS_EXPIRY = [
    "HEXPIRE h 1000 FIELDS 1 @", "hpexpire h 1000000 NX fields 2 a @", "HEXPIREAT h 99999999999 FIELDS 2 @ a",
    "HPEXPIREAT h 99999999999999 FIELDS 1 @", "HGETEX h EX 1000 FIELDS 1 @",
    "HGETEX h pxat 99999999999999 FIELDS 2 a @", "HSETEX h FXX PX 1000000 FIELDS 2 a 1 @ 2",
]  # fmt: skip


@pytest.fixture(scope="module")
def front():
    with stock_engine(valkey_binary()) as engine, engine.connect() as connection:
        yield Front(connection)


def words_with(command, field):
    return [field if word == b"@" else word for word in command.encode().split()]


def fill(front, field):
    front.engine.call(b"DEL", b"h", b"copy")
    front.engine.call(b"HSET", b"h", b"a", b"1", field, b"2")


def has_expiry(front, key, field):
    return front.engine.call(b"HTTL", key, b"FIELDS", b"1", field)[0] > 0


def is_refused(reply):
    return isinstance(reply, hiredis.ReplyError) and "hash field that expires exceeds 65536" in str(reply)


@pytest.mark.parametrize("way", IN_LUA)
def test_a_long_field_gets_no_expiry_time(front, way):
    for command in SETS_EXPIRY:
        for field, is_allowed in ((LONGEST, True), (LONGEST + b"x", False)):
            fill(front, field)
            assert is_refused(front(way, words_with(command, field))) != is_allowed, command
            assert has_expiry(front, b"h", field) == is_allowed, command
            assert is_allowed or not has_expiry(front, b"h", b"a"), command


def test_a_call_with_one_literal_field_is_checked(front):
    fill(front, LONGEST + b"x")
    script = b"return redis.call('hexpire', KEYS[1], 1000, 'FIELDS', 1, ARGV[1])"
    assert is_refused(front("direct", [b"EVAL", script, b"1", b"h", LONGEST + b"x"]))


@pytest.mark.parametrize("way", IN_LUA)
def test_long_values_and_long_fields_without_expiry_are_allowed(front, way):
    long = LONGEST + b"x"
    fill(front, long)
    assert front(way, words_with("HSETEX h EX 1000 FIELDS 1 a @", long)) == 1
    assert front(way, words_with("HSETEX h FIELDS 1 @ 3", long)) == 1
    assert front(way, words_with("HGETEX h PERSIST FIELDS 1 @", long)) == [b"3"]


@pytest.mark.parametrize("way", IN_LUA)
@pytest.mark.parametrize("name", [LONGEST, b"x" * len(LONGEST)], ids=["plain", "compressed"])
def test_restore_refuses_only_a_long_field_that_expires(front, way, name):
    others = [b"7", b"300", b"70000", b"y" * 100, b"z" * 300, LONGEST[:63], LONGEST[:64], LONGEST[:20000]]
    for field, expiring, is_allowed in (
        (name, name, True),
        (name + b"x", b"a", True),
        (name + b"x", None, False),
    ):
        fill(front, field)
        front.engine.call(b"HSET", b"h", *(word for other in others for word in (other, other)))
        front.engine.call(b"HEXPIRE", b"h", b"1000", b"FIELDS", b"1", expiring or field)
        payload = front.engine.call(b"DUMP", b"h")
        for restore in (b"RESTORE", b"restore-asking"):
            assert is_refused(front(way, [restore, b"copy", b"0", payload])) != is_allowed
            assert front.engine.call(b"DEL", b"copy") == is_allowed


def test_the_engine_reports_a_damaged_payload(front):
    for payload in (b"\x16", b"\x16\x81" + b"\xff" * 8, b"\x16\x05\xff\xff", b"\x16\x01\xc3\x81"):
        assert "payload" in str(front("script", [b"RESTORE", b"damaged", b"0", payload]))
