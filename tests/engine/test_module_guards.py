"""Commands that would crash RedisJSON or RedisBloom, or allocate too much, get an error and change
nothing."""

import json
import random
import struct

import hiredis
import pytest

from azimuth.cluster.front.protocol.resp import encode_command
from azimuth.cluster.front.rules import module_rewrites
from azimuth.cluster.rdb.encoding import RdbError
from azimuth.cluster.rdb.parser import Parser, Refused
from azimuth.cluster.rdb.payload import convert_payload
from tests.engine.module_inputs import COMMON, CRASHING, DEEP_PATHS, DOCUMENT, HUGE_INDEXES, OVERSIZED
from tests.engine.module_writes import LOAD_MODULES
from tests.engine.rewriting_front import WAYS, Front
from tests.rdb.samples import rdb_file, record
from tests.support.modules import needs_modules
from tests.support.seeds import seeds
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = [pytest.mark.process, needs_modules]
OPTIONS = (*LOAD_MODULES, "--maxmemory", "100mb", "--crash-log-enabled", "no")


@pytest.fixture(scope="module")
def server():
    with stock_engine(valkey_binary(), *OPTIONS) as server:
        yield server


@pytest.fixture
def front(server):
    with server.connect() as engine:
        engine.call(b"FLUSHALL", b"SYNC")  # otherwise the last test's filters may still count as used memory
        yield Front(engine)


def reset(engine, document=DOCUMENT):
    engine.call(b"DEL", b"k", b"new")
    assert engine.call(b"JSON.SET", b"k", b"$", document) == b"OK"


@pytest.mark.nightly
@pytest.mark.parametrize("command", [*CRASHING, *HUGE_INDEXES])
def test_stock_engine_crashes(command):
    with stock_engine(valkey_binary(), *OPTIONS) as server, server.connect() as engine:
        reset(engine)
        with pytest.raises(ConnectionError):
            engine.call(*command.encode().split())


@pytest.mark.parametrize("way", WAYS)
def test_command_that_would_crash_the_module_is_refused(front, way):
    reset(front.engine)
    for command in (*CRASHING, "JSON.ARRPOP k $..*", "JSON.MSET new $ 1 new . 2"):
        assert "can crash RedisJSON" in str(front(way, command)), command
    for command in HUGE_INDEXES:
        assert "more than 18 digits" in str(front(way, command)), command
    for command in DEEP_PATHS:
        assert "more than 1000 steps" in str(front(way, command)), command[:40]
    assert front.engine.call(b"JSON.GET", b"k") == DOCUMENT and front.engine.call(b"DBSIZE") == 1


@pytest.mark.parametrize("way", WAYS[:3])
def test_common_updates_act_as_in_the_module(front, way):
    for command in COMMON:
        reset(front.engine)
        front.engine.call(*command.encode().split())
        expected = front.engine.call(b"JSON.MGET", b"k", b"new", b"$")
        reset(front.engine)
        assert not isinstance(front(way, command), hiredis.ReplyError), command
        assert front.engine.call(b"JSON.MGET", b"k", b"new", b"$") == expected, command


@pytest.mark.parametrize("way", WAYS)
def test_update_that_would_miss_the_members_that_its_filter_selects_is_refused(front, way):
    reset(front.engine, b'{"o":{"x":{"v":1},"y":{"v":2}}}')
    for command in ("JSON.SET k $.o[?(@.v==2)].v 5", "JSON.DEL k $.o[?(@.v==2)]", "JSON.TOGGLE k $[?(@.x)]"):
        assert "would not update the members" in str(front(way, command)), command
    assert front(way, "JSON.DEL k $.o[?(@.v==3)]") == 0


def random_document(rng, depth):
    kind = rng.randrange(5) if depth else 0
    if kind == 0:
        return rng.choice([1, "s", True, None])
    if kind < 3:
        return [random_document(rng, depth - 1) for _ in range(rng.randrange(4))]
    return {name: random_document(rng, depth - 1) for name in rng.sample("ab0", rng.randint(1, 3))}


def random_path(rng):
    steps = [
        ".a", ".a", ".b", ".0", ".*", "[*]", "[0]", "[1]", "[-1]", "[0,0]", "[1,0]", "[:]", "['a']",
        '["b","a"]', "[?(@.a)]", " .a", ".[0]", "..a", "..a", "..*", "..[0]", "..['b']", "..[?(@.b)]",
        "..[1:]",
    ]  # fmt: skip
    path = "".join(rng.choices(steps, k=rng.choice([0, 1, 1, 1, 2, 2, 3])))
    return rng.choice(["$" + path, "$" + path, path or ".", path.removeprefix(".")])


def random_update(rng):
    def value():
        return json.dumps(random_document(rng, 2))

    path, index = random_path(rng), str(rng.randint(-1, 1))
    name, *rest = rng.choice([
        ["SET", value()], ["MERGE", value()], ["MSET", value(), "k", random_path(rng), value()],
        ["MSET", value(), "k", random_path(rng), value(), "k", random_path(rng), value()], ["DEL"], ["CLEAR"],
        ["ARRPOP", index], ["ARRTRIM", index, "1"], ["ARRINSERT", index, value()], ["ARRAPPEND", value()],
        rng.choice([["TOGGLE"], ["NUMINCRBY", "1"], ["STRAPPEND", '"s"']]),
    ])  # fmt: skip
    return [word.encode() for word in (f"JSON.{name}", "k", path, *rest)]


@pytest.mark.nightly
@pytest.mark.parametrize("seed", seeds(1, 6))
def test_random_updates_do_not_crash_the_engine(front, seed):
    rng, refused = random.Random(seed), 0
    for _ in range(500):
        document, command = json.dumps(random_document(rng, 4)).encode(), random_update(rng)
        reset(front.engine, document)
        try:
            refused += "can crash" in str(front("direct", command))
        except ConnectionError:
            pytest.fail(f"{command} crashed the engine on {document}")
    assert 0 < refused < 150


@pytest.mark.parametrize("way", WAYS)
def test_oversized_header_of_a_bloom_filter_is_refused(front, way):
    front.engine.call(b"BF.RESERVE", b"small", b"0.01", b"1000")
    _, header = front.engine.call(b"BF.SCANDUMP", b"small", b"0")

    def load(*sizes_mb):
        filters = b"".join(struct.pack("<QQ", mb << 20, mb << 23) + header[36:] for mb in sizes_mb)
        changed = header[:8] + struct.pack("<I", len(sizes_mb)) + header[12:20] + filters
        return front(way, [b"BF.LOADCHUNK", b"k", b"1", changed])

    for sizes_mb in ([513], [1, 256, 256], [1 << 20]):
        assert "limit is 512 MB" in str(load(*sizes_mb)), sizes_mb
    assert "OOM" in str(load(200))
    assert front.engine.call(b"EXISTS", b"k") == 0
    assert load(1, 2) == b"OK"


@pytest.mark.parametrize("way", WAYS)
def test_oversized_header_of_a_cuckoo_filter_is_refused(front, way):
    def load(buckets, filters, expansion):
        header = struct.pack("<4Q3H", 1, buckets, 0, filters, 2, 20, expansion)
        return front(way, [b"CF.LOADCHUNK", b"k", b"1", header])

    for sizes in ((1 << 29, 1, 1), (1 << 40, 1, 1), (1 << 20, 300, 1), (1024, 65_535, 2)):
        assert "limit is 512 MB" in str(load(*sizes)), sizes
    assert "OOM" in str(load(1 << 26, 1, 1))
    assert front.engine.call(b"EXISTS", b"k") == 0
    assert load(1 << 20, 2, 2) == b"OK"


@pytest.mark.parametrize("way", WAYS)
def test_oversized_filter_is_refused(front, way):
    for command, error in OVERSIZED.items():
        assert error in str(front(way, command)), command
    assert front.engine.call(b"DBSIZE") == 0
    assert front(way, "BF.INSERT tiny ERROR 0.999 CAPACITY 1 ITEMS a") == [1]
    assert front(way, "BF.RESERVE k 0.01 50000000") == b"OK"
    assert front(way, "BF.INSERT k CAPACITY 50000000 ITEMS a") == [1], "the filter needs no more memory"


def test_user_without_info_gets_the_fixed_limit(front):
    front.engine.call(*b"ACL SETUSER limited on nopass ~* +@all -info".split())
    front.engine.call(b"AUTH", b"limited", b"any")
    assert "limit is 512 MB" in str(front("direct", "CF.RESERVE k 1000000000"))
    assert front("direct", "CF.RESERVE k 10000000") == b"OK"


@pytest.mark.parametrize("name", ["BF.INSERT", "CF.INSERT"])
def test_checked_insert_takes_more_items_than_lua_can_pass(front, name):
    items = [b"%d" % item for item in range(9000)]
    assert front("direct", [*f"{name} k CAPACITY 10000000 ITEMS".encode().split(), *items]) == [1] * 9000
    assert front.engine.call(name[:3].encode() + b"MEXISTS", b"k", *items) == [1] * 9000


def test_probes_of_a_transaction_change_nothing(front):
    reset(front.engine)
    for command in (*CRASHING, *(command.replace(" k ", " new ") for command in OVERSIZED)):
        for probe in module_rewrites.probes(command.encode().split()):
            reader = hiredis.Reader()
            reader.feed(probe)
            assert isinstance(front.engine.call(*reader.gets()), hiredis.ReplyError), command
    assert front.engine.call(b"JSON.GET", b"k") == DOCUMENT and front.engine.call(b"DBSIZE") == 1
    key = b"a-key-of-more-than-sixteen-bytes"
    probes = module_rewrites.probes([b"JSON.MSET", b"k", b"$", b"1", key, b"$..a", b"[]"])
    assert probes[1] == encode_command([b"JSON.MSET", key, b"\xff[", b""])


@pytest.mark.parametrize("expansion", [1, 2])
def test_bloom_filter_with_expansion_1_is_refused_in_files_and_streams(front, expansion):
    front.engine.call(b"BF.INSERT", b"k", b"EXPANSION", b"%d" % expansion, b"ITEMS", *map(bytes, range(200)))
    payload, parser = front.engine.call(b"DUMP", b"k"), Parser({"MBbloom--"})
    file = rdb_file(11, record(payload[0], b"k", payload[1:-10]))
    found = [item for at in range(len(file)) for item in parser.feed(file[at : at + 1])]
    refused = [item for item in found if isinstance(item, Refused) and "expansion 1" in item.reason]
    assert len(refused) == (expansion == 1)
    if expansion == 1:
        with pytest.raises(RdbError, match="expansion 1"):
            convert_payload(payload)
    else:
        assert convert_payload(payload) is payload
