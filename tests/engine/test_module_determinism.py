"""The writes of the JSON and Bloom modules leave a replica with the primary's data, and a rewritten command
acts like the module's own."""

import random

import hiredis
import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import determinism, module_rewrites
from tests.engine.module_writes import LOAD_MODULES, random_command
from tests.engine.replica_pair import replica_pair
from tests.engine.rewriting_front import WAYS, Front, raw_reply
from tests.runtime.consistency.two_engines import TwoEngines
from tests.support.modules import SEARCH, needs_modules
from tests.support.seeds import seeds
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.process, needs_modules]
PARTIAL_UPDATES = [
    f"json.{name}" for name in ["arrinsert", "arrpop", "arrtrim", "numincrby", "nummultby", "numpowby"]
]
DOCUMENT = 'JSON.SET k $ {"a":[1,2,3],"b":[],"n":[1,1e308],"deep":[[[1],2],3]}'
DEEP = "[" * 100 + "]" * 100
# Each changes the primary of a stock pair, but not its replica.
DIVERGING = [
    "JSON.ARRINSERT k $['a','b'] 2 0", "JSON.NUMINCRBY k $.n[*] 1e308", "JSON.NUMMULTBY k $.n[0,1] 2",
    "json.numpowby k ..n[:] 0.5e1",
]  # fmt: skip


@pytest.fixture(scope="module")
def shared_pair():
    with replica_pair(valkey_binary(), *LOAD_MODULES) as pair:
        yield pair


@pytest.fixture
def pair(shared_pair):
    shared_pair.primary.call(b"HELLO", b"2")
    shared_pair.replica.call(b"REPLICAOF", b"NO", b"ONE")
    shared_pair.primary.call(b"FLUSHALL")
    return shared_pair


def differences(pair, rejected=""):
    pair.wait_for_replica()
    assert pair.rejected_command() == rejected
    pair.primary.call(b"HELLO", b"2")
    engines = TwoEngines(pair.primary, pair.replica)
    engines.has_modules = True
    found = engines.mismatches()
    pair.primary.call(b"SELECT", b"0")
    return found


def words_of(text):
    return text.encode().split()


@pytest.mark.parametrize("command", DIVERGING)
def test_update_that_fails_halfway_reaches_the_replica(pair, command):
    front = Front(pair.primary)
    document = words_of(DOCUMENT.replace("[1,1e308]", "[2,1e308]"))
    pair.primary.call(*document)
    with pair.replica_lagging():
        stock_error = pair.primary.call(*words_of(command))
    stock_document = pair.primary.call(b"JSON.GET", b"k")
    assert isinstance(stock_error, hiredis.ReplyError)
    assert differences(pair) == {(0, "k"): "value"}
    for way in WAYS:
        pair.primary.call(*document)
        assert str(stock_error).removeprefix("ERR ") in str(front(way, command))
        assert pair.primary.call(b"JSON.GET", b"k") == stock_document
        assert differences(pair) == {}, way


def test_document_too_deep_for_json_set_is_logged_with_its_expiry(pair):
    front = Front(pair.primary)
    with pair.replica_lagging():
        for command in (DOCUMENT, f"JSON.SET k $.z {DEEP}", f"JSON.ARRAPPEND k $.z{'[0]' * 99} {DEEP}"):
            assert not isinstance(front("direct", command), hiredis.ReplyError)
        front("direct", "EXPIRE k 1000")
        assert "out of bounds" in str(front("direct", DIVERGING[0]))
    assert pair.primary.call(b"TTL", b"k") > 0
    assert differences(pair) == {}


def test_arrpop_with_format_is_refused_because_a_replica_rejects_it(pair):
    front, command = Front(pair.primary), "JSON.ARRPOP k FORMAT EXPAND $.a"
    front("direct", DOCUMENT)
    with pair.replica_lagging():
        pair.primary.call(b"HELLO", b"3")
        for way in WAYS:
            assert "with FORMAT is refused" in str(front(way, command))
        assert pair.primary.call(*words_of(command)) == [3]
    assert differences(pair, rejected="JSON.ARRPOP") == {(0, "k"): "value"}


def chunks_of(engine, family, key):
    cursor = 0
    while True:
        cursor, data = engine.call(family + b".SCANDUMP", key, b"%d" % cursor)
        if not cursor:
            return
        yield b"%d" % cursor, data


@pytest.mark.parametrize("way", [None, *WAYS])
def test_chunks_of_a_cuckoo_filter_reach_the_replica(pair, way):
    front = Front(pair.primary)
    front("direct", "CF.INSERT from CAPACITY 8 ITEMS " + " ".join(map(str, range(30))))
    with pair.replica_lagging():
        for chunk in list(chunks_of(pair.primary, b"CF", b"from")):
            command = [b"CF.LOADCHUNK", b"to", *chunk]
            assert (front(way, command) if way else pair.primary.call(*command)) == b"OK"
            front("direct", "EXPIRE to 1000 NX")
    assert front("direct", "CF.EXISTS to 7") == 1 and front("direct", "TTL to") > 0
    assert differences(pair) == ({} if way else {(0, "to"): "value"})


@pytest.mark.parametrize("way", WAYS)
def test_bloom_filter_cannot_grow_until_it_no_longer_loads(pair, way):
    front = Front(pair.primary)
    pair.primary.call(*words_of("BF.RESERVE stock 0.01 1 EXPANSION 1"))
    (cursor, header), *_ = chunks_of(pair.primary, b"BF", b"stock")
    front(way, "BF.RESERVE a 0.01 1 expansion 1")
    front(way, "BF.INSERT b C 1 Ex 1 ITEMS e 1")
    front(way, [b"BF.LOADCHUNK", b"c", cursor, header])
    for key in (b"stock", b"a", b"b", b"c"):
        pair.primary.call(b"BF.MADD", key, *(b"%d" % item for item in range(40)))
        assert (pair.primary.call(b"BF.INFO", key, b"FILTERS")[0] > 30) == (key == b"stock")
    assert pair.primary.call(b"BF.MEXISTS", b"b", b"e", b"1") == [1, 1]
    for key in (b"stock", b"a"):
        restore = front.table.lookup([b"RESTORE", b"k", b"0", pair.primary.call(b"DUMP", key)])
        assert ("expansion 1 is refused" in restore.refusal) == (key == b"stock")
        for name in (b"RESTORE", b"restore-asking") if way != "direct" else ():
            reply = front(way, [name, b"k", b"0", pair.primary.call(b"DUMP", key), b"REPLACE"])
            assert "expansion 1 is refused" in str(reply) if key == b"stock" else reply == b"OK"
    assert "bad expansion" in str(front(way, f"BF.RESERVE d 0.01 1 EXPANSION {2**32 + 1}"))
    many = header[:8] + (1000).to_bytes(4, "little") + header[12:20] + header[20:] * 1000
    assert "sub-filters" in str(front(way, [b"BF.LOADCHUNK", b"d", cursor, many]))


@pytest.mark.parametrize("seed", seeds(1, 12))
def test_random_writes_leave_a_replica_from_a_snapshot_equal(pair, seed):
    rng, front = random.Random(seed), Front(pair.primary)
    for _ in range(200):
        front("direct", random_command(rng))
    with pair.replica_lagging():
        pair.primary.call(b"HELLO", rng.choice([b"2", b"3"]))
    for _ in range(20):
        commands = [(rng.choice(WAYS), random_command(rng)) for _ in range(25)]
        for way, command in commands:
            front(way, command)
        assert differences(pair) == {}, commands


def parsed(reply):
    """Return a reply as text that shows its types, but not how a float was spelled."""
    reader = hiredis.Reader()
    reader.feed(reply.replace(b"-ERR ", b"-"))
    return repr(reader.gets())


@pytest.mark.parametrize("protocol", [2, 3])
@pytest.mark.parametrize("seed", seeds(1, 4))
def test_rewritten_command_has_the_reply_of_the_module(pair, seed, protocol):
    rng, front, replaced = random.Random(seed), Front(pair.primary), set()
    ours, stock = pair.primary, pair.replica
    stock.call(b"FLUSHALL")
    stock.call(b"SELECT", b"0")
    for engine in (ours, stock):
        engine.call(b"HELLO", b"%d" % protocol)
    for _ in range(1200):
        args = random_command(rng)
        spec, raw, rewrite = front.table.lookup(args), encode_command(args), None
        expected = raw_reply(stock, raw)
        if module_rewrites.is_replaced(args, spec, front.table):
            for probe in module_rewrites.probes(args):
                raw_reply(ours, probe)
            prepared, rewrite = module_rewrites.for_protocol(args, protocol, front.table)
            raw = determinism.as_script(prepared, spec, front.table)
            replaced.add(spec.name)
        reply = (rewrite or bytes)(raw_reply(ours, raw))
        assert parsed(reply) == parsed(expected), args
    stock.call(b"HELLO", b"2")
    assert replaced >= {"json.mget", "cms.merge", "bf.reserve", *PARTIAL_UPDATES}


@pytest.mark.parametrize("way", WAYS[1:])
def test_scripts_cannot_call_refused_commands(way):
    with (
        stock_engine(valkey_binary(), *LOAD_MODULES, "--loadmodule", SEARCH) as server,
        server.connect() as engine,
    ):
        front = Front(engine)
        assert "'topk.reserve' is refused: a Top-K list" in str(front(way, "TopK.Reserve k 3"))
        assert "'tdigest.create' is refused: reading" in str(front(way, "TDIGEST.CREATE k"))
        assert "refused in scripts" in str(front(way, "FT.CREATE i SKIPINITIALSCAN SCHEMA t TEXT"))
        assert engine.call(b"DBSIZE") == 0 and engine.call(b"FT._LIST") == []
        assert front(way, "FT.SUGADD k word 1") == 1
