"""Every example in the table of command rules has its result at every entry point, on a real engine."""

import re
from contextlib import ExitStack
from itertools import permutations, product
from pathlib import Path
from unittest.mock import Mock

import hiredis
import pytest

from azimuth.cluster import native
from azimuth.cluster.errors import Err, ReplyError
from azimuth.cluster.front.commands.scripts import Scripts
from azimuth.cluster.front.protocol.command_table import CommandTable, Disposition
from azimuth.cluster.front.protocol.resp import Command, encode_command
from azimuth.cluster.front.rules.determinism import replacement_script
from azimuth.cluster.front.rules.effect_guards import LONG_HASH_NAME
from azimuth.cluster.front.rules.rule import EffectLimit, EntryPoint, Example, Replacement
from azimuth.cluster.front.rules.rule_table import RULES, by_command, for_engine, limits_hash_names
from azimuth.cluster.front.session.effect_limits import limit_effects, pop_refusal, pop_size_check
from azimuth.cluster.front.session.restore import RESTORES, RestoreConverter
from azimuth.cluster.front.session.translation import translated
from azimuth.cluster.migration.command_filter import CommandFilter
from azimuth.cluster.migration.errors import CannotFollow
from azimuth.cluster.migration.process.links import ANY_TYPE, SourceLinks
from azimuth.cluster.migration.record import Source
from azimuth.cluster.migration.scope import Scope
from azimuth.cluster.rdb.parser import Parser, Refused
from azimuth.cluster.rdb.values import EXPIRING_FIELD_REFUSAL
from azimuth.cluster.types import SLOT_COUNT
from tests.native.scripted_front import ScriptedFront
from tests.support import modules
from tests.support.stock_engine import redis8_binary, stock_engine, valkey_binary

pytestmark = pytest.mark.process

HAS_MODULES = all(Path(path).is_file() for path in modules.ALL)
LIBRARY = (
    b"#!lua name=lib\nredis.register_function('f', function(_, args) return redis.pcall(unpack(args)) end)"
)


class EntryPoints:
    """The product's code for each entry point, in front of a stock engine.

    Each method yields the words that reach the engine and the reply, once for each way to send the command.
    """

    def __init__(self, engine, table):
        self.engine, self.table = engine, table
        self._scripts = Scripts(dict, lambda: table)
        self._library = self._scripts.library_for_engine(LIBRARY)
        scope = Scope(Source("source"), [(0, SLOT_COUNT - 1)], 1, is_first_shard=True)
        links = SourceLinks(Mock(), Path(), (), Mock(), Mock())
        self._filter = CommandFilter(scope, table, links, Mock(), publishes=False)

    def python(self, words):
        command = limit_effects(Command(words, encode_command(words)), self.table)
        spec = self.table.lookup(command.args)
        if spec.disposition is Disposition.REFUSED:
            raise Err(spec.refusal)
        if spec.name in RESTORES:
            converter = RestoreConverter(Mock(), Mock())
            while (converted := converter.convert(command, self.table)) is None:
                pass
            command = converted
        is_pop = spec.name == "spop"
        if is_pop and (error := pop_refusal(b":%d\r\n" % self._execute(pop_size_check(words))[1])):
            yield None, hiredis.ReplyError(error.decode())
        else:
            yield self._execute(translated(command, spec, Mock(table=self.table), Mock(), 2)[0])

    def native(self, words):
        front = ScriptedFront(self.table)
        client = front.client()
        front.send(client, encode_command(words))
        if sent := front.sent(front.shared):
            yield self._execute(sent)
        else:
            assert client in front.unread, "C has neither sent the command nor left it to Python"
            yield from self.python(words)

    def script(self, words):
        for call in (b"redis.call('%b', unpack(ARGV))", b"_G.redis.pcall('%b', unpack(ARGV))"):
            args = [b"EVAL", b"return " + call % words[0], b"0", *words[1:]]
            command = Command(args, encode_command(args))
            yield self._execute(self._scripts.for_engine(command, self.table.lookup(args), 0)[0])
        assert self.engine.call(b"FUNCTION", b"LOAD", b"REPLACE", self._library) == b"lib"
        yield self._execute(encode_command([b"FCALL", b"f", b"0", *words]))

    def followed_server(self, words):
        [raw] = self._filter.select(words[0].lower(), words, encode_command(words), 0)
        yield self._execute(raw)

    def file(self, words):
        self.engine.call(*words)
        self.engine.call(b"CONFIG", b"RESETSTAT")
        assert self.engine.call(b"SAVE") == b"OK"
        file = Path(self.engine.call(b"CONFIG", b"GET", b"dir")[1].decode(), "dump.rdb")
        reasons = [it.reason for it in Parser(ANY_TYPE).feed(file.read_bytes()) if isinstance(it, Refused)]
        yield None, hiredis.ReplyError(reasons[0]) if reasons else b"OK"

    def _execute(self, raw):
        reader = hiredis.Reader()
        reader.feed(raw)
        words = reader.gets()
        return words, self.engine.call(*words)


@pytest.fixture(scope="module")
def engines():
    """The entry points for a plain cluster's engine with RedisJSON, for an engine with valkey-json, for the
    first one with the rules of Valkey 9.0.1, for a plain cluster with a search module and the rules of Valkey
    9.1.0, and for the first one with the rules of Redis 7.4 and of Redis 8.8.

    If valkey-json is not built, RedisJSON without JSON.NUMPOWBY gets its rules, and can run their Lua.
    RedisBloom without BF.DEBUG stands in for valkey-bloom in the same way.
    """
    with ExitStack() as stack:

        def start(*paths):
            options = [word for path in paths for word in ("--loadmodule", path)]
            engine = stack.enter_context(stock_engine(valkey_binary(), *options))
            return stack.enter_context(engine.connect())

        first = start(modules.JSON, modules.BLOOM) if HAS_MODULES else start()
        second = start(modules.VALKEY_JSON, *[modules.BLOOM] * HAS_MODULES) if modules.VALKEY_JSON else first
        last = start(modules.SEARCH) if HAS_MODULES else first
        marks = (b"json.numpowby", b"bf.debug")  # by which the rules recognize RedisJSON and RedisBloom
        commands = [command for command in second.call(b"COMMAND") if command[0].lower() not in marks]
        yield [
            EntryPoints(first, CommandTable.from_engine(first.call(b"COMMAND"), together=True)),
            EntryPoints(second, CommandTable.from_engine(commands)),
            EntryPoints(first, CommandTable.from_engine(first.call(b"COMMAND"), version="Valkey 9.0.1")),
            EntryPoints(
                last, CommandTable.from_engine(last.call(b"COMMAND"), together=True, version="Valkey 9.1.0")
            ),
            EntryPoints(first, CommandTable.from_engine(first.call(b"COMMAND"), version="Redis 7.4.6")),
            EntryPoints(first, CommandTable.from_engine(first.call(b"COMMAND"), version="Redis 8.8.0")),
        ]


def words_of(text, engine):
    text = re.sub(r"<([^<>*]+)\*(\d+)>", lambda found: found[1] * int(found[2]), text)
    return [engine.call(b"DUMP", b"k") if word == b"<dump>" else word for word in text.encode().split()]


def calls_of(example):
    names, _, arguments = example.command.partition(" ")
    return [(name.lower(), f"{name} {arguments}") for name in names.split("|")]


def results(entry_points, entry_point, example, call):
    """Yield the sent words, the reply and the executed commands for each way to send `call`."""
    engine = entry_points.engine

    def prepare():
        engine.call(b"FLUSHALL")
        for command in example.given:
            assert not isinstance(engine.call(*words_of(command, engine)), Exception), command[:80]
        engine.call(b"CONFIG", b"RESETSTAT")

    def executed():
        return set(
            re.findall(r"cmdstat_(\S+):calls=[1-9]", engine.call(b"INFO", b"commandstats").decode().lower())
        )

    prepare()
    try:
        for sent, reply in getattr(entry_points, entry_point.name.lower())(words_of(call, engine)):
            yield sent, reply, executed()
            if entry_point is EntryPoint.SCRIPT:
                prepare()
    except (ReplyError, CannotFollow) as error:
        yield None, error, executed()


@pytest.mark.parametrize(
    ("rule", "entry_point"),
    [
        pytest.param(rule, entry_point, id=f"{rule.name}: {entry_point.value}")
        for rule in RULES
        for entry_point in EntryPoint
        if rule.holds_at(entry_point)
    ],
)
def test_examples_have_their_result_at_each_entry_point(engines, rule, entry_point):
    if entry_point is EntryPoint.NATIVE and native.core is None:
        pytest.skip("the native path is not built")
    name = rule.commands[0]
    suitable = [each for each in engines if any(for_engine({name: [rule]}, name, each.table))]
    if not (suitable or HAS_MODULES):
        pytest.skip("needs the engine modules: `make modules` installs them")
    if not (suitable or modules.VALKEY_JSON) and rule.name.startswith("valkey-json"):
        pytest.skip("needs valkey-json: build it, and name its file in AZIMUTH_TEST_VALKEY_JSON")
    for example in rule.examples:
        for name, call in calls_of(example):
            for sent, reply, executed in results(suitable[0], entry_point, example, call):
                if example.error:
                    assert isinstance(reply, Exception) and example.error in str(reply), call
                    assert name not in executed, call
                    continue
                assert not isinstance(reply, Exception), call
                if isinstance(rule, EffectLimit):
                    assert last_count(sent) < last_count(words_of(call, None)), call
                else:
                    assert example.runs in executed, call


@modules.needs_modules
@pytest.mark.parametrize("entry_point", [EntryPoint.PYTHON, EntryPoint.SCRIPT], ids=lambda each: each.value)
@pytest.mark.parametrize("call", ["FLUSHALL", "FLUSHALL ASYNC", "FLUSHDB async"])
def test_flush_frees_no_json_document_in_the_background(engines, entry_point, call):
    engine = engines[0].engine
    for _, reply, _ in results(engines[0], entry_point, Example(call, ("JSON.SET k $ [1]",)), call):
        assert (reply, engine.call(b"DBSIZE")) == (b"OK", 0)
        counts = re.findall(rb"lazyfree(?:d|_pending)_objects:(\d+)", engine.call(b"INFO", b"memory"))
        assert counts == [b"0", b"0"]


@pytest.mark.parametrize(
    ("version", "replaced"),
    [
        *((f"Redis {number}", {"hincrbyfloat"}) for number in ("7.4.0", "7.4.5", "8.0.0", "8.1.240")),
        *((f"Redis {number}", set()) for number in ("7.4.6", "7.4.10", "8.2.0", "8.10.1")),
        *((f"Valkey {number}", {"hincrby", "hincrbyfloat"}) for number in ("8.1.240", "9.0.0", "9.0.1")),
        *((f"Valkey {number}", set()) for number in ("9.0.2", "9.1.0", "10.0.0")),
    ],
)
def test_increments_are_replaced_only_on_versions_that_log_them_wrongly(engines, version, replaced):
    table = CommandTable(engines[0].table.specs.values(), engine_version=version)
    assert {name for name in ("hincrby", "hincrbyfloat") if replacement_script(name, table)} == replaced


def last_count(words):
    return int(words[len(words) - words[::-1].index(b"COUNT")])


@pytest.fixture(scope="module", params=["valkey", "redis8"])
def each_engine(request):
    binary = valkey_binary() if request.param == "valkey" else redis8_binary()
    if binary is None:
        pytest.skip("needs Redis 8: `make tools` installs it")
    with stock_engine(binary) as server, server.connect() as engine:
        yield EntryPoints(engine, CommandTable.from_engine(engine.call(b"COMMAND")))


def spellings(call):
    """Yield `call` with its options in each order, repeated, in mixed case, and followed by a zero byte.

    Commas separate the fixed words and the options. An option that begins with STREAMS stays last.
    """
    head, *options = call.split(", ")
    last = [options.pop()] if options[-1].startswith("STREAMS") else []
    for order in permutations(options):
        yield " ".join([head, *order, *last])
    for option in options:
        yield " ".join([head, *[option] * (1 if "<" in option else 70), *options, *last])
    for respell in (str.capitalize, lambda name: name + "\0x"):
        parts = (option.partition(" ") for option in [*options, *last])
        yield " ".join([head, *(f"{respell(name)} {values}" for name, _, values in parts)])


def accepted_spellings(entry_points, example):
    """Yield each spelling of an example that the engine accepts, with the engine's own reply."""
    engine = entry_points.engine
    for call in spellings(example.command):
        engine.call(b"FLUSHALL")
        for command in example.given:
            engine.call(*words_of(command, engine))
        reply = engine.call(*words_of(call, engine))
        if not isinstance(reply, Exception):
            yield call, reply


LONG = "<x*65537>"
HASH = (f"HSET k a 1 FIELDS 2 EX 3 {LONG} 4",)
SORTED_SET = ("ZADD k 1 a 2 b",)
CLIENT_ENTRY_POINTS = [EntryPoint.PYTHON, EntryPoint.SCRIPT, *([EntryPoint.NATIVE] if native.core else [])]


@pytest.mark.parametrize(
    "example",
    [
        Example(f"HSETEX k, FXX, EX 9000, FIELDS 2 FIELDS 1 {LONG} 1", HASH, error=EXPIRING_FIELD_REFUSAL),
        Example(f"HGETEX k, PX 9000000, FIELDS 2 a {LONG}", HASH, error=EXPIRING_FIELD_REFUSAL),
        Example(f"HEXPIRE k 9000, NX, FIELDS 1 {LONG}", HASH, error=EXPIRING_FIELD_REFUSAL),
        Example(f"HSETEX k, FXX, FIELDS 2 EX 1 {LONG} 1", HASH, runs="hsetex"),
        Example(f"HSETEX k, EX 9000, FIELDS 1 a {LONG}", HASH, runs="hsetex"),
        Example("HEXPIRE k 9000, NX, FIELDS 3 a absent FIELDS", HASH, runs="hexists"),
        Example("HPERSIST k, FIELDS 2 a FIELDS", HASH, runs="hexists"),
        Example("HSETEX k, FXX, KEEPTTL, FIELDS 1 FIELDS 2", HASH, runs="hlen"),
        Example("SORT k, BY {k}:*, ALPHA, STORE {k}by", SORTED_SET, runs="rpush"),
        Example("SORT k, GET {k}:*->store, ALPHA, STORE {k}2", SORTED_SET, runs="rpush"),
        Example("ZRANGESTORE {k}2 k - +, BYLEX, LIMIT 0 1", SORTED_SET, runs="zscore"),
        Example("ZRANGESTORE {k}2 k 0 9, BYSCORE, LIMIT -1 1", SORTED_SET, runs="zrange"),
    ],
    ids=lambda example: example.command,
)
def test_a_rule_holds_for_each_spelling_that_the_engine_accepts(each_engine, example):
    accepted = list(accepted_spellings(each_engine, example))
    assert len(accepted) >= 3
    for call, stock_reply in accepted:
        for entry_point in CLIENT_ENTRY_POINTS:
            for _, reply, executed in results(each_engine, entry_point, example, call):
                if example.error:
                    assert example.error in str(reply) and call.split()[0].lower() not in executed, call
                else:
                    assert reply == stock_reply and example.runs in executed, (call, entry_point)


@pytest.mark.skipif(redis8_binary() is None, reason="needs Redis 8: `make tools` installs it")
@pytest.mark.parametrize("version", ["Redis 7.4.6", "Redis 8.8.0"])
def test_only_redis_7_refuses_a_long_name_and_only_for_a_hash_with_expiring_fields(version):
    refused = [one for rule in RULES if rule.engine is limits_hash_names for one in rule.examples]
    longest, too_long, expiring = "<x*1024>", "<x*1025>", ("HSETEX k EX 9000 FIELDS 1 a 1",)
    accepted = [
        Example(f"HSETEX {longest} EX 9000 FIELDS 1 a 1"),
        Example(f"HSETEX {too_long} FIELDS 1 ex 1"),
        Example(f"RENAME|COPY k {longest}", expiring),
        Example(f"RENAME|COPY k {too_long}", ("SET k 1",)),
        Example(f"RESTORE {too_long} 0 <dump>", ("HSET k a 1",)),
    ]
    with stock_engine(redis8_binary()) as server, server.connect() as engine:
        table = CommandTable.from_engine(engine.call(b"COMMAND"), version=version, together=True)
        entry_points = EntryPoints(engine, table)
        for example, entry_point in product([*refused, *accepted], CLIENT_ENTRY_POINTS):
            is_refused = bool(example.error) and version.startswith("Redis 7")
            for _, call in calls_of(example):
                for _, reply, _ in results(entry_points, entry_point, example, call):
                    assert (LONG_HASH_NAME in str(reply)) == is_refused, (call, entry_point)
                    assert example.error or not isinstance(reply, Exception), (call, entry_point)


@pytest.mark.skipif(redis8_binary() is None, reason="needs Redis 8: `make tools` installs it")
def test_set_with_a_digest_has_one_reply_on_redis():
    with stock_engine(redis8_binary()) as server, server.connect() as engine:
        entry_points = EntryPoints(
            engine, CommandTable.from_engine(engine.call(b"COMMAND"), version="Redis 8.8.0")
        )
        for name, digest, entry_point in product(("IFDEQ", "IFDNE"), ("5", "<0*16>"), CLIENT_ENTRY_POINTS):
            example = Example(f"SET k 2, {name} {digest}, GET, EX 9000", ("SET k 1",))
            for call in spellings(example.command):
                for sent, _, _ in results(entry_points, entry_point, example, call):
                    assert sent or digest == "5", call
                    assert engine.call(b"PING") == b"PONG", call


@pytest.mark.parametrize(
    "call",
    [
        "XREADGROUP, GROUP noack <c*60000>, COUNT 9999, STREAMS k >",
        "XREADGROUP, GROUP noack <c*60000>, COUNT 0, STREAMS k >\0",
        "XREADGROUP, GROUP noack <c*60000>, CLAIM 0, NOACK, STREAMS k >",
        "XAUTOCLAIM k noack <c*60000> 0 0, COUNT 9999, JUSTID",
    ],
)
def test_the_limit_on_effects_holds_for_each_spelling_that_the_engine_accepts(each_engine, call):
    entries = 840
    given = (
        "XGROUP CREATE k noack 0 MKSTREAM",
        *["XADD k * a 1"] * entries,
        *(["XREADGROUP GROUP noack first STREAMS k >"] if "CLAIM" in call else []),
    )
    example = Example(call, given)
    accepted = list(accepted_spellings(each_engine, example))
    assert accepted or "NOACK" in call, "only Redis has the option CLAIM"
    for spelling, stock_reply in accepted:
        assert claimed(stock_reply) == entries
        for entry_point in set(CLIENT_ENTRY_POINTS) - {EntryPoint.SCRIPT}:
            for _, reply, _ in results(each_engine, entry_point, example, spelling):
                assert claimed(reply) == 835, (spelling, entry_point)


def claimed(reply):
    """Return the number of entries in a reply to XAUTOCLAIM, or to XREADGROUP for one stream."""
    return len(reply[1] if isinstance(reply[0], bytes) else reply[0][1])


@pytest.mark.parametrize("rule", RULES, ids=lambda rule: rule.name)
def test_each_command_of_a_rule_has_an_example(rule):
    assert {name for example in rule.examples for name, _ in calls_of(example)} == set(rule.commands)
    assert rule.holds_at(EntryPoint.PYTHON) == rule.holds_at(EntryPoint.NATIVE)
    if isinstance(rule, Replacement) and "." not in rule.commands[0]:
        assert rule.no_op is not None, "only the commands of modules have a common no-op"


def test_a_command_has_at_most_one_replacement_on_an_engine(engines):
    replacements = by_command(Replacement, EntryPoint.PYTHON)
    for each in engines:
        assert max(len(list(for_engine(replacements, name, each.table))) for name in replacements) == 1
