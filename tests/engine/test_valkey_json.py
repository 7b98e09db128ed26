"""The rules for valkey-json keep a replica equal to its primary.

RedisJSON also fails halfway, so the rules are tested on it as well, with its marker command hidden.
"""

import json
import random

import hiredis
import pytest

from azimuth.cluster.front.protocol.command_table import CommandTable
from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import determinism, module_rewrites
from tests.engine.module_writes import PATHS, json_command
from tests.engine.replica_pair import replica_pair
from tests.engine.rewriting_front import LIBRARY, WAYS, Front
from tests.support.modules import JSON, VALKEY_JSON, needs_modules, needs_valkey_json
from tests.support.seeds import seeds
from tests.support.stock_engine import valkey_binary

pytestmark = pytest.mark.process

REAL = pytest.param(VALKEY_JSON, id="valkey-json", marks=needs_valkey_json)
STAND_IN = pytest.param(JSON, id="RedisJSON", marks=needs_modules)
only_real = pytest.mark.parametrize("shared_pair", [REAL], indirect=True)
DOCUMENT = 'JSON.SET k $ {"a":[[1],[2]],"b":[],"n":[2,1e308],"tree":{"kids":[{"kids":[]}]}}'
NESTED_PATHS = [
    "$..*",
    "..*",
    "$..[0]",
    "$..[*]",
    "$..a",
    "$..a[*]",
    "$..[?(@>1)]",
    "$..[0:2]",
    "$..",
    "$..a..",
]


@pytest.fixture(scope="module", params=[REAL, STAND_IN])
def shared_pair(request):
    with replica_pair(valkey_binary(), "--loadmodule", request.param) as pair:
        yield pair


@pytest.fixture
def pair(shared_pair):
    shared_pair.primary.call(b"HELLO", b"2")
    shared_pair.replica.call(b"REPLICAOF", b"NO", b"ONE")
    shared_pair.primary.call(b"FLUSHALL")
    return shared_pair


@pytest.fixture
def front(pair):
    front = Front(pair.primary)
    commands = [entry for entry in pair.primary.call(b"COMMAND") if entry[0].lower() != b"json.numpowby"]
    front.table = CommandTable.from_engine(commands)
    library = front.scripts.library_for_engine(LIBRARY)
    assert pair.primary.call(b"FUNCTION", b"LOAD", b"REPLACE", library) == b"lib"
    return front


def documents(engine):
    return {key: engine.call(b"JSON.GET", key) for key in engine.call(b"KEYS", b"*")}


def is_replica_equal(pair):
    pair.wait_for_replica()
    return documents(pair.primary) == documents(pair.replica)


def check_failure_is_logged(pair, front, document, command):
    front("direct", document)
    with pair.replica_lagging():
        stock_error = pair.primary.call(*command.encode().split())
    assert isinstance(stock_error, hiredis.ReplyError) and not is_replica_equal(pair)
    for way in WAYS:
        front("direct", document)
        front("direct", "EXPIRE k 1000")
        assert str(stock_error).removeprefix("ERR ") in str(front(way, command))
        assert is_replica_equal(pair) and front("direct", "TTL k") > 0, way


@pytest.mark.parametrize(
    "command",
    ["JSON.ARRINSERT k $['a','b'] 2 0", "JSON.NUMINCRBY k $.n[*] 1e308", "json.nummultby k $..n[0:2] 2"],
)
def test_update_that_fails_halfway_reaches_the_replica(pair, front, command):
    check_failure_is_logged(pair, front, DOCUMENT, command)


@only_real
def test_small_increment_of_a_number_beyond_doubles_reaches_the_replica(pair, front):
    check_failure_is_logged(pair, front, "JSON.SET k $ [1,2e308]", "JSON.NUMINCRBY k $[*] 1")


@pytest.mark.parametrize(
    "command",
    [
        "JSON.ARRAPPEND k $..* 7", "JSON.ARRINSERT k $..[0] 0 7", "JSON.ARRPOP k $..kids",
        "JSON.ARRTRIM k $..kids 1 0", "JSON.CLEAR k $..*", "JSON.MSET k $.tree 1 k $.tree.kids 2",
        "JSON.MSET k $ {} k $.a 1",
    ],
)  # fmt: skip
def test_update_that_would_use_freed_memory_is_refused(pair, front, command):
    front("direct", DOCUMENT)
    before = documents(pair.primary)
    is_real = "ReJSON" not in repr(pair.primary.call(b"MODULE", b"LIST"))
    for way in (way for way in WAYS if is_real or "RESP3" not in way):  # RedisJSON's JSON.TYPE differs there
        assert "can crash valkey-json" in str(front(way, command))
    assert documents(pair.primary) == before


@pytest.mark.parametrize(
    ("command", "reply"),
    [
        ("JSON.ARRAPPEND k $..kids 7", [2, 1]),
        ("JSON.CLEAR k $..n", 1),
        ("JSON.MSET k $.a 1 k $.b 2", b"OK"),
    ],
)
def test_safe_update_of_several_values_runs(front, command, reply):
    front("direct", DOCUMENT)
    assert front("direct", command) == reply


def nested_arrays(levels):
    return "[" * levels + "]" * levels


def is_loadable(engine):
    return engine.call(b"RESTORE", b"copy", b"0", engine.call(b"DUMP", b"k"), b"REPLACE") == b"OK"


@only_real
@pytest.mark.parametrize(
    ("document", "command", "error"),
    [
        ("[]", f"JSON.ARRAPPEND k $ 1 {nested_arrays(128)}", "nesting limit"),
        ('{"a":[]}', f"JSON.ARRINSERT k a 0 {nested_arrays(127)}", "nesting limit"),
        ('{"a":' * 60 + '{"b":[]}' + "}" * 60, f"JSON.ARRAPPEND k $..b {nested_arrays(67)}", "nesting limit"),
        ("[0]", "JSON.NUMMULTBY k $[0] 2e308", "store a NaN"),
        ("[2e308]", "JSON.NUMMULTBY k $[0] 0", "store a NaN"),
        ('{"a":-2e308}', "JSON.NUMMULTBY k $.a 1e-400", "store a NaN"),
        ("[2e308]", "JSON.NUMINCRBY k $[0] -2e308", "store a NaN"),
        ("{}", f'JSON.SET k $["{"a/" * 130}"] 1', "contains / or ~"),
        ("{}", "JSON.MSET k $." + "a/" * 130 + " 1", "contains / or ~"),
        ("{}", 'JSON.SET k $["' + "a\\u002F" * 130 + '"] 1', "contains / or ~"),
        ("{}", "JSON.SET k $." + "a/" * 130 + "\0.b 1", "contains / or ~"),
    ],
    ids=lambda text: text[:24].replace("\0", ""),
)
def test_update_that_would_make_a_document_unloadable_is_refused(pair, front, document, command, error):
    front("direct", f"JSON.SET k $ {document}")
    before = documents(pair.primary)
    for way in WAYS:
        assert error in str(front(way, command)), way
    assert documents(pair.primary) == before
    assert not isinstance(pair.primary.call(*command.encode().split()), Exception)
    assert not is_loadable(pair.primary), "the module itself accepts the update"


@only_real
@pytest.mark.parametrize(
    "command",
    [
        'JSON.SET k $["user/1700000000"] 1', "JSON.SET k $.*['https://example.org/a'] 1",
        "JSON.SET k ~x 1 NX", "JSON.MSET k $.n 1 k $.tree.a/b 2", "JSON.ARRAPPEND k $..*\0.a 7",
    ],
)  # fmt: skip
def test_new_name_with_a_slash_or_a_path_with_a_null_byte_is_refused(pair, front, command):
    front("direct", DOCUMENT)
    before = documents(pair.primary)
    for way in WAYS:
        assert "is refused" in str(front(way, command)), way
    assert documents(pair.primary) == before


@only_real
@pytest.mark.parametrize(
    "command",
    [
        'JSON.SET k $["a/b"] 2', 'JSON.SET k $["a/b"].new 2', 'JSON.SET k $["a/b"]["new"] 2',
        'JSON.SET k $["c/d"] 2 XX', 'JSON.SET k $["\\u00e9"] 2', 'JSON.SET missing $["c/d"] 2',
        "JSON.NUMMULTBY k $.n 0", "JSON.NUMMULTBY k $.missing 0", "JSON.NUMINCRBY k n 1e-05",
        f"JSON.ARRAPPEND k $.a {nested_arrays(126)}", f"JSON.ARRINSERT k $.a 0 [{'[],' * 200}1]",
        "JSON.ARRINSERT k $.a[*] 0 1", "JSON.GET k $.a[0:9999999999:1]",
    ],
    ids=lambda text: text[:40],
)  # fmt: skip
def test_unusual_but_safe_command_has_the_reply_and_effect_of_the_module(pair, front, command):
    document = 'JSON.SET k $ {"a/b":{},"a":[],"n":2,"huge":2e308}'
    front("direct", document)
    expected = str(pair.primary.call(*command.encode().split())), documents(pair.primary)
    front("direct", document)
    assert (str(front("direct", command)), documents(pair.primary)) == expected
    for probe in module_rewrites.probes(command.encode().split()):
        pair.primary.call(*parsed(probe))
    assert documents(pair.primary) == expected[1] and is_loadable(pair.primary)


def random_update(rng):
    words = json_command(rng)
    if words[0] in ("JSON.MERGE", "JSON.NUMPOWBY", "JSON.MGET"):
        nested = {"a": [[1, [2e307]], {"a": [[], 3]}, []], "n": 1e308}
        words = ["JSON.SET", words[1], "$", json.dumps(nested)]
    elif len(words) > 2 and words[2] in PATHS and rng.random() < 0.3:
        words[2] = rng.choice(NESTED_PATHS)
    return [word.encode() for word in words]


@only_real
@pytest.mark.parametrize("seed", seeds(1, 12))
def test_random_updates_leave_the_replica_equal(pair, front, seed):
    rng = random.Random(seed)
    with pair.replica_lagging():
        front("direct", DOCUMENT)
    for _ in range(40):
        commands = [(rng.choice(WAYS), random_update(rng)) for _ in range(20)]
        for way, command in commands:
            front(way, command)
        assert is_replica_equal(pair), commands


@only_real
@pytest.mark.parametrize("protocol", [2, 3])
def test_rewritten_update_has_the_reply_and_effect_of_the_module(pair, front, protocol):
    rng, ours, stock, replaced = random.Random(1), pair.primary, pair.replica, set()
    stock.call(b"FLUSHALL")
    for engine in (ours, stock):
        engine.call(b"HELLO", b"%d" % protocol)
    for _ in range(1500):
        args = random_update(rng)
        spec, raw = front.table.lookup(args), encode_command(args)
        if module_rewrites.is_replaced(args, spec, front.table):
            assert module_rewrites.for_protocol(args, protocol, front.table) == (args, None)
            for probe in module_rewrites.probes(args):
                ours.call(*parsed(probe))
            raw = determinism.as_script(args, spec, front.table)
            replaced.add(spec.name)
        reply = ours.call(*parsed(raw))
        if "is refused" not in str(reply):
            assert repr(reply) == repr(stock.call(*args)), args
    assert documents(ours) == documents(stock)
    stock.call(b"HELLO", b"2")
    assert replaced >= {
        f"json.{name}"
        for name in ["arrappend", "arrinsert", "arrpop", "arrtrim", "clear", "numincrby", "nummultby"]
    }


def parsed(command):
    reader = hiredis.Reader()
    reader.feed(command)
    return reader.gets()
