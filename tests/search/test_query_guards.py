"""Queries that would crash RediSearch are refused, and those just within the limits are harmless."""

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.queries.aggregation import plan_aggregate
from azimuth.cluster.search.queries.hits import plan_search
from azimuth.cluster.search.queries.query_guards import OPERATORS_MAX
from azimuth.cluster.search.queries.summaries import plan_profile
from tests.support.modules import JSON, SEARCH, needs_modules
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process


def nested_filter(depth):
    return "$.f[?" + "(" * depth + "@>1" + ")" * depth + "]"


def sum_of(operators):
    return "@n+" * operators + "1"


HUGE_INDEX = "$.f[" + "9" * 20 + "]"
CRASHING = {
    "huge index in RETURN": f"FT.SEARCH i * RETURN 3 {HUGE_INDEX} AS x",
    "huge index in LOAD": f"FT.AGGREGATE i * LOAD 2 n @{HUGE_INDEX}",
    "nested path in RETURN": f"FT.SEARCH i * RETURN 1 {nested_filter(60_000)}",
    "nested path in LOAD": f"FT.AGGREGATE i * LOAD 1 {nested_filter(60_000)}",
    "long expression": f"FT.AGGREGATE i * LOAD 1 n APPLY {sum_of(300_000)} AS x",
    "profile": f"FT.PROFILE i SEARCH QUERY * RETURN 1 {HUGE_INDEX}",
}
HARMLESS = [
    f"FT.SEARCH i * RETURN 1 {nested_filter(2_000)}",
    f"FT.AGGREGATE i * LOAD 1 n APPLY {sum_of(OPERATORS_MAX)} AS x",
    "FT.AGGREGATE i * LOAD 1 n APPLY '" + "+" * 5_000 + "' AS x",
    "FT.SEARCH i * RETURN 1 name[" + "9" * 20 + "]",
]


def plan(command):
    args = command.encode().split()
    if args[0] == b"FT.PROFILE":
        return plan_profile(args, has_one_shard=True)
    if args[0] == b"FT.SEARCH":
        return plan_search(args, 2, has_one_shard=True)
    return plan_aggregate(args, 2, lambda option, result: b"", has_one_shard=True)


def run_on_stock_engine(commands):
    options = ("--loadmodule", str(JSON), "--loadmodule", str(SEARCH), "--crash-log-enabled", "no")
    with stock_engine(valkey_binary(), *options) as server, server.connect() as engine:
        engine.call(*b"FT.CREATE i ON JSON SCHEMA $.n AS n NUMERIC".split())
        engine.call(b"JSON.SET", b"k", b"$", b'{"n":1,"f":[1,2]}')
        return [engine.call(*words) for words in commands]


@pytest.mark.parametrize("name", CRASHING)
def test_query_that_would_crash_the_module_is_refused(name):
    with pytest.raises(Err, match="can crash the search module"):
        plan(CRASHING[name])


@needs_modules
@pytest.mark.nightly
@pytest.mark.parametrize("name", [name for name in CRASHING if "huge" in name])
def test_stock_engine_crashes(name):
    """The other queries crash it only if its stack is small enough, which depends on `ulimit -s`."""
    with pytest.raises(ConnectionError):
        run_on_stock_engine([CRASHING[name].encode().split(), [b"PING"]])


@needs_modules
def test_queries_within_the_limits_are_answered():
    replies = run_on_stock_engine([plan(command).words for command in HARMLESS])
    assert [reply[0] for reply in replies] == [1] * len(HARMLESS)


def plan_words(*words):
    """Plan an FT.SEARCH or FT.PROFILE whose arguments may contain white space."""
    args = [word.encode() for word in words]
    if words[0] == "FT.PROFILE":
        return plan_profile(args, has_one_shard=True)
    return plan_search(args, 2, has_one_shard=True)


@pytest.mark.parametrize("head", ["SEARCH QUERY", "AGGREGATE LIMITED QUERY"])
@pytest.mark.parametrize("query", ["ismissing(@m)", "a -ISMISSING (@m)"])
def test_profile_of_ismissing_is_refused(head, query):
    with pytest.raises(Err, match="can crash the search module"):
        plan_words("FT.PROFILE", "i", *head.split(), query, "DIALECT", "2")
    plan_words("FT.SEARCH", "i", query, "DIALECT", "2")


EXPLAINED = ("@t:{xx*}", "WITHSCORES", "EXPLAINSCORE", "SCORER")
TWO_LINES = ("*", "APPLY", "'a\\\r\\\nb'", "AS", "x")


@pytest.mark.parametrize(
    "words",
    [
        ("FT.SEARCH", "i", *EXPLAINED, "BM25STD"),
        ("FT.SEARCH", "i", *EXPLAINED, "BM25STD\0"),
        ("FT.PROFILE", "i", "SEARCH", "QUERY", *EXPLAINED, "BM25STD"),
        ("FT.PROFILE", "i", "AGGREGATE", "QUERY", *TWO_LINES),
        ("FT.PROFILE", "i", "AGGREGATE", "QUERY", "*", "FILTER", TWO_LINES[2]),
    ],
)
def test_query_whose_reply_could_have_an_unescaped_line_break_is_refused(words):
    """The node would read the rest of such a reply as the replies to other clients' queries."""
    with pytest.raises(Err, match="line break"):
        plan_words(*words)


@pytest.mark.parametrize("head", ["AGGREGATE\0 QUERY", "SEARCH LIMITED\0 QUERY"])
def test_profile_keyword_with_a_null_byte_is_refused(head):
    """The module ignores the null byte, so it would read other options than those that were checked."""
    with pytest.raises(Err, match="null byte"):
        plan_words("FT.PROFILE", "i", *head.split(), "VERBATIM")


@needs_modules
@pytest.mark.parametrize("scorer", ["TFIDF", "TFIDF.DOCNORM", "BM25", "DISMAX", "DOCSCORE", "HAMMING"])
def test_other_scorers_explain_a_tag_with_a_line_break_in_one_reply(engines, scorer):
    engine = engines[0]
    engine.must("FT.CREATE i SCHEMA t TAG")
    engine.must("HSET", "k", "t", "xx\r\n+y")
    words = plan_words("FT.SEARCH", "i", *EXPLAINED, scorer).words
    assert engine.must(*words)[:2] == [1, b"k"]
    assert engine.must("PING") == b"PONG"
