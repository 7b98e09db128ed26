"""No item that a full filter rejects is logged. valkey-bloom has no package, so a RedisBloom filter that may
not grow stands in for one at its memory limit: both end the reply with an error."""

import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from tests.engine.rewriting_front import Front
from tests.support import modules
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.process, modules.needs_modules]


@pytest.fixture(scope="module")
def front():
    options = ("--loadmodule", modules.BLOOM, "--slowlog-log-slower-than", "0")
    with stock_engine(valkey_binary(), *options) as server, server.connect() as engine:
        front = Front(engine)
        front.table = CommandTable.from_engine(
            [it for it in engine.call(b"COMMAND") if it[0].lower() != b"bf.debug"]
        )
        yield front


@pytest.mark.parametrize("way", ["direct", "hidden call"])
@pytest.mark.parametrize("command", ["BF.MADD k", "BF.INSERT k CAPACITY 9 ITEMS"])
def test_rejected_item_is_sent_alone_and_the_later_ones_not_at_all(front, way, command):
    engine = front.engine
    engine.call(b"FLUSHALL")
    engine.call(*b"BF.RESERVE k 0.0001 3 NONSCALING".split())
    engine.call(b"SLOWLOG", b"RESET")
    *added, error = front(way, f"{command} a b a c d e")
    assert added == [1, 1, 0, 1] and "full" in str(error)
    head = command.encode().split()
    calls = [entry[3] for entry in reversed(engine.call(b"SLOWLOG", b"GET", b"99"))]
    assert [b" ".join(call[len(head) :]) for call in calls if call[: len(head)] == head] == [
        b"a b a",
        b"c",
        b"d",
    ]


def test_many_items_fill_a_new_filter_that_grows(front):
    front.engine.call(b"FLUSHALL")
    items = [b"%d" % number for number in range(9000)]
    assert len(front("direct", [b"BF.MADD", b"k", *items])) == len(items)
    assert all(front.engine.call(b"BF.MEXISTS", b"k", *items))


def test_error_of_the_whole_command_is_returned_as_it_is(front):
    front.engine.call(b"SET", b"text", b"v")
    assert str(front("direct", "BF.MADD text a b")).startswith("WRONGTYPE")
