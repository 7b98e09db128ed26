"""The delivery counts of pending stream entries reach a replica, and the reads keep their replies."""

from unittest.mock import Mock

import pytest

from azimuth.cluster.access.acl_rules import selectors_for_delivery_counts
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules import determinism
from azimuth.cluster.front.session.translation import translated
from tests.engine.replica_pair import replica_pair
from tests.engine.rewriting_front import WAYS, Front, raw_reply
from tests.support.stock_engine import redis8_binary, redis_binary, valkey_binary

pytestmark = pytest.mark.process

BINARIES = {"valkey": valkey_binary, "redis7": redis_binary, "redis8": redis8_binary}


@pytest.fixture(scope="module", params=BINARIES)
def pair(request):
    if (binary := BINARIES[request.param]()) is None:
        pytest.skip("this engine is not installed")
    with replica_pair(binary) as pair:
        with pair.replica_lagging():
            pass
        yield pair


def prepare(engine):
    """Give the consumer `c` three pending entries in each of two streams, delete one, and add a new one."""
    engine.call(b"FLUSHALL")
    for key in "st":
        commands = [
            f"XGROUP CREATE {key} g 0 MKSTREAM",
            *(f"XADD {key} {number} f $-1" for number in (1, 2, 3)),
        ]
        commands += [f"XREADGROUP GROUP g c STREAMS {key} >", f"XDEL {key} 2", f"XADD {key} 4 f v"]
        for command in commands:
            assert not isinstance(engine.call(*command.encode().split()), Exception)


def counts(engine, key=b"s"):
    return [entry[3] for entry in engine.call(b"XPENDING", key, b"g", b"-", b"+", b"9999")]


@pytest.mark.parametrize("way", WAYS)
def test_replica_has_the_counts_of_entries_that_were_read_again(pair, way):
    front = Front(pair.primary)
    prepare(pair.primary)
    for _ in range(4):
        front(way, "XREADGROUP GROUP g c STREAMS s 0")
    front(way, "XREADGROUP GROUP g c COUNT 1 NOACK STREAMS s t > 2")
    pair.wait_for_replica()
    for engine in (pair.primary, pair.replica):
        assert (counts(engine), counts(engine, b"t")) == ([5, 1, 5], [1, 1, 2])


def test_more_entries_than_fit_into_one_call_of_lua_are_logged(pair):
    front = Front(pair.primary)
    prepare(pair.primary)
    pair.primary.call(b"EVAL", b"for _ = 1, 9000 do redis.call('XADD', 's', '*', 'f', 'v') end", b"0")
    for id_ in ">3":
        front("direct", f"XREADGROUP GROUP g c STREAMS s {id_}")
    pair.wait_for_replica()
    assert counts(pair.replica) == [1, 1, 1, *[2] * 9001]


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize(
    "arguments",
    [
        "GROUP g c STREAMS s 0",
        "GROUP g c STREAMS t s 0 1",
        "GROUP g c STREAMS s t > 0",
        "GROUP g streams BLOCK 0 COUNT 1 STREAMS s 0",
        "GROUP g c STREAMS s 9",
        "GROUP absent c STREAMS s 0",
        "GROUP g c STREAMS s $",
        "GROUP g c STREAMS s 0 0",
        "COUNT 1 COUNT 2 STREAMS s 0",
    ],
)
def test_reply_has_the_bytes_of_the_engine_s_own(pair, protocol, arguments):
    engine, table, words = pair.primary, Front(pair.primary).table, f"XREADGROUP {arguments}".encode().split()
    command = Command(words, encode_command(words))
    script, rewrite = translated(command, table.lookup(words), Mock(table=table), Mock(), protocol)
    replies = []
    for raw in (command.raw, script):
        prepare(engine)
        engine.call(b"HELLO", b"%d" % protocol)
        replies.append(raw_reply(engine, raw))
        engine.call(b"HELLO", b"2")
    assert rewrite(replies[1]) == replies[0]


def test_read_of_new_entries_is_not_replaced(pair):
    front, words = Front(pair.primary), b"XREADGROUP GROUP g c BLOCK 0 STREAMS s t > >".split()
    assert front.rewritten("direct", words) == words


def read_as(engine, access, way="direct"):
    """Read the pending entries of `s` as a user with the rules `access`, and return the reply."""
    front = Front(engine)
    prepare(engine)
    rules = [*access.split(), *selectors_for_delivery_counts(access, front.table), *determinism.ACL_RULES]
    assert (
        engine.call(b"ACL", b"SETUSER", b"reader", b"reset", b"on", b"nopass", *map(str.encode, rules))
        == b"OK"
    )
    engine.call(b"AUTH", b"reader", b"any")
    reply = front(way, "XREADGROUP GROUP g c STREAMS s 0")
    engine.call(b"AUTH", b"default", b"any")
    return reply


@pytest.mark.parametrize(
    ("access", "way"),
    [
        ("~* +xreadgroup", "direct"),
        ("~other +get (allkeys resetkeys %RW~s +@stream -xclaim -xautoclaim)", "direct"),
        *(("~* +@all -xclaim", way) for way in WAYS),
    ],
)
def test_replica_has_the_counts_of_a_user_without_xclaim(pair, access, way):
    assert not isinstance(read_as(pair.primary, access, way), Exception)
    pair.wait_for_replica()
    assert counts(pair.primary) == counts(pair.replica) == [2, 1, 2]


@pytest.mark.parametrize("access", ["~* +xreadgroup +eval", "~s +xreadgroup (~t +xclaim)"])
def test_user_whose_counts_cannot_be_logged_still_reads_and_cannot_claim(pair, access):
    engine = pair.primary
    ((key, entries),) = read_as(engine, access)
    assert (key, [entry[0] for entry in entries]) == (b"s", [b"1-0", b"2-0", b"3-0"])
    assert engine.call(*b"ACL DRYRUN reader XCLAIM s g c 0 1".split()) != b"OK"


@pytest.mark.parametrize("access", ["~t +xreadgroup", "~* +get"])
def test_user_who_may_not_read_gets_the_engine_s_refusal(pair, access):
    reply = str(read_as(pair.primary, access))
    assert reply.startswith(("NOPERM", "ERR The user executing")) and "xclaim" not in reply


def test_probe_for_a_transaction_delivers_nothing(pair):
    table, words = Front(pair.primary).table, b"XREADGROUP GROUP g c STREAMS s 0".split()
    prepare(pair.primary)
    assert raw_reply(pair.primary, determinism.probe(words, table.lookup(words), table)).startswith(b"-ERR")
    assert counts(pair.primary) == [1, 1, 1]
