"""Digests and the consistency check see JSON documents, filters and sketches, and no value upsets them."""

import json
import random

import pytest

from azimuth.cluster.runtime.consistency import compare
from azimuth.cluster.runtime.valkey.module_digest import combined, digest_commands
from azimuth.cluster.value_types import json_numbers
from tests.engine.module_writes import LOAD_MODULES, random_command, random_float
from tests.engine.rewriting_front import Front
from tests.runtime.consistency.two_engines import TwoEngines
from tests.support.modules import needs_modules
from tests.support.seeds import seeds
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.process, needs_modules]
DOCUMENT = 'JSON.SET k $ {"text":"a","count":1,"price":1.5,"time":1700000000.25,"list":[1,2]}'
SCALED = "BF.RESERVE k 0.01 2; BF.MADD k " + " ".join("abcdefghij")
# What both engines run, and what only the second one runs. Counters stay equal wherever that is possible.
DIFFERENCES = [
    (DOCUMENT, 'JSON.SET k $.text "b"'),
    (DOCUMENT, "JSON.NUMINCRBY k $.count 1"),
    (DOCUMENT, "JSON.SET k $.count 1.0"),
    (DOCUMENT, "JSON.NUMINCRBY k $.price 0.000001"),
    (DOCUMENT, "JSON.NUMINCRBY k $.time 0.001"),
    (DOCUMENT, "JSON.SET k $.list [2,1]"),
    (DOCUMENT, 'JSON.DEL k $.text; JSON.SET k $.text "a"'),
    ("BF.ADD k a", "DEL k; BF.ADD k b"),
    (SCALED, f"DEL k; {SCALED.replace(' j', ' z')}"),
    ("BF.RESERVE k 0.01 100", "DEL k; BF.RESERVE k 0.01 100 NONSCALING"),
    ("CF.ADD k a", "DEL k; CF.ADD k b"),
    ("CF.RESERVE k 1000", "DEL k; CF.RESERVE k 1000 MAXITERATIONS 7"),
    ("CMS.INITBYDIM k 200 3; CMS.INCRBY k a 1", "DEL k; CMS.INITBYDIM k 200 3; CMS.INCRBY k b 1"),
]


@pytest.fixture(scope="module")
def servers():
    options = ("--enable-debug-command", "yes", *LOAD_MODULES)
    with stock_engine(valkey_binary(), *options) as one, stock_engine(valkey_binary(), *options) as other:
        yield one, other


@pytest.fixture
def engines(servers):
    with servers[0].connect() as ours, servers[1].connect() as theirs:
        pair = TwoEngines(ours, theirs)
        pair.has_modules = True
        pair.fill("FLUSHALL", "FLUSHALL")
        yield pair


def run(engine, commands):
    return [engine.call(*map(str.encode, words)) for words in commands][1]


def digest(engine, *, as_saved=False):
    return combined(
        engine.call(b"DEBUG", b"DIGEST").decode(), run(engine, digest_commands(as_saved=as_saved))
    )


@pytest.mark.parametrize(("both", "second_only"), DIFFERENCES, ids=lambda text: text[-24:])
def test_digest_and_check_see_a_difference_that_the_engine_does_not(engines, both, second_only, monkeypatch):
    ours, theirs = engines.ours, engines.theirs
    engines.fill(both, both)
    assert digest(ours) == digest(theirs) and engines.mismatches() == {}
    engines.fill("", second_only)
    assert ours.call(b"DEBUG", b"DIGEST") == theirs.call(b"DEBUG", b"DIGEST")
    assert digest(ours) != digest(theirs) and digest(ours, as_saved=True) != digest(theirs, as_saved=True)
    assert engines.mismatches() == engines.mismatches(on_demand=False) == {(0, "k"): "value"}
    monkeypatch.setattr(compare, "BATCH_BYTES", 1)
    assert engines.mismatches() == {(0, "k"): "value"}
    assert ours.call(b"CONFIG", b"GET", b"rdbcompression")[1] == b"yes"


def test_digest_tells_which_key_and_database_has_which_value(engines):
    first, second = "JSON.SET a $ 1; JSON.SET b $ 2", "JSON.SET a $ 2; JSON.SET b $ 1"
    engines.fill(f"{first}; SELECT 3; {second}", f"{second}; SELECT 3; {first}")
    assert digest(engines.ours) != digest(engines.theirs)


def test_digest_without_values_of_modules_is_the_engines(engines):
    engines.fill("SET a 1; HSET b c d", "")
    assert digest(engines.ours) == engines.ours.call(b"DEBUG", b"DIGEST").decode()


@pytest.mark.parametrize("seed", seeds(1, 10))
def test_whatever_clients_store_loads_with_the_digest_that_was_saved(engines, seed):
    rng, engine, front = random.Random(seed), engines.ours, Front(engines.ours)
    # Values of refused commands can arrive through RESTORE or an import.
    engines.fill("TOPK.RESERVE top 3; TOPK.ADD top a b a; TDIGEST.CREATE t; TDIGEST.ADD t 1 2 3", "")
    engine.call(b"SET", b"\0azimuth.digest", b"a client's key")
    changed_by_loading = 0
    for _ in range(8):
        for _ in range(150):
            front("direct", random_command(rng, exact=False))
        front("direct", f"JSON.SET vector $ [{','.join(repr(random_float(rng)) for _ in range(50))}]")
        stored, saved = digest(engine), digest(engine, as_saved=True)
        assert digest(engine) == stored
        assert engine.call(b"DEBUG", b"RELOAD") == b"OK"
        assert digest(engine) == saved
        changed_by_loading += saved != stored
    assert changed_by_loading, "the floats did not exercise `as_saved`"


@pytest.mark.parametrize("floats_max", [json_numbers.FLOATS_MAX, 16])
def test_check_tolerates_the_floats_that_loading_changes(engines, floats_max, monkeypatch):
    monkeypatch.setattr(json_numbers, "FLOATS_MAX", floats_max)
    rng = random.Random(1)
    document = json.dumps([random_float(rng) for _ in range(4000)] + [0.25], separators=(",", ":"))
    engines.fill(f"JSON.SET k $ {document}", f"JSON.SET k $ {document}; " + "DEBUG RELOAD;" * 10)
    assert engines.ours.call(b"JSON.GET", b"k") != engines.theirs.call(b"JSON.GET", b"k")
    assert engines.mismatches() == {}
    engines.fill("", "JSON.NUMINCRBY k $[-1] 0.01")
    assert engines.mismatches() == {(0, "k"): "value"}
