"""Tests that a shard's queries leave out the documents of other slots, with real engines."""

from random import Random
from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.search.memory import TOO_LARGE
from azimuth.cluster.search.messages import FILTER_DELAY, ShardQuery
from azimuth.cluster.search.queries import replies, slot_filter
from azimuth.cluster.search.queries.plan import RetryWithPlan
from azimuth.cluster.search.shard_queries import ShardQueries
from azimuth.cluster.shard.routing.slots import keys_in
from tests.search.engines import Shards, as_words
from tests.search.random_queries import assert_error, check_aggregate, check_search, commands_to_fill, rows_of
from tests.support.modules import needs_modules
from tests.support.seeds import seeds

pytestmark = [pytest.mark.process, needs_modules]
LOW, HIGH = ((0, 8191),), ((8192, 16383),)  # with the hash tags {b} and {a}
FOREIGN, SERVED = 4100, 30
ORIGIN = bytes(4)  # a vector of one dimension
KNN = ("*=>[KNN $k @v $b AS d]", "PARAMS", 4, "k", 2, "b", ORIGIN, "SORTBY", "d", "DIALECT", 2)
COUNT = "FT.AGGREGATE idx * GROUPBY 0 REDUCE COUNT 0 AS n"


class Primary:
    """A host of `ShardQueries` that serves `slots`, and runs a transaction only when the test asks for it."""

    def __init__(self, engine, slots):
        self.engine, self.queries, self.transactions, self.sent = engine, ShardQueries(self), [], []
        self.is_serving = self.has_foreign_keys = lambda: True
        self.has_valkey_search = self.awaits_slots = self.is_paused_for_move = lambda: False
        self.is_move_stalled = lambda: False
        self.read_refusal = lambda: ""
        self.own_slots, self.now_us = lambda: slots, lambda: 0
        self.transact = lambda *transaction: self.transactions.append(transaction)
        self.send = lambda to, message: self.sent.append(message)
        self.expect_work = lambda size: None
        self.memory = SimpleNamespace(reply_bytes_max=1 << 20, reply_too_large=lambda: Err("too large"))

    def step(self):
        commands, protocol, on_reply = self.transactions.pop(0)
        for words in [("MULTI",), *commands]:
            self.engine.raw(*words, protocol=protocol)
        reply = self.engine.raw("EXEC", protocol=protocol)
        on_reply(TOO_LARGE if len(reply) > self.memory.reply_bytes_max else reply)

    def finish(self):
        """Run all transactions, and return the last answer's reply in a list."""
        while self.transactions:
            self.step()
        return [self.sent.pop().reply] if self.sent else []

    def result(self):
        """Run all transactions, and return the merged and decoded result."""
        answers = self.finish()
        return replies.decode(answers[0] if answers[0][:1] == b"-" else self.plan.merge(answers))

    def begin(self, plan, protocol=2, number=1):
        self.plan = plan
        self.queries.on_query("asker", ShardQuery(number, b"idx", plan.words, protocol, plan.expiry_check))
        return self

    def ask(self, *args, number=1):
        return self.begin(Shards([self.engine] * 2)._plan(as_words(args), 2), number=number)

    def search(self, *args, number=1):
        return self.ask("FT.SEARCH", "idx", *args, "NOCONTENT", number=number)

    def result_after_move(self):
        """Assert that the query is postponed, and return its result once the foreign keys are gone."""
        assert not self.finish() and self.queries.has_postponed()
        self.engine.must("DEL", *self.engine.must("KEYS {a}*"))
        self.has_foreign_keys = lambda: False
        self.queries.run_held()
        assert self.queries.has_postponed(), "the next part of a move must wait until it has run"
        result = self.result()
        assert not self.queries.has_postponed()
        return result

    def document_count(self):
        return int(replies.as_map(self.ask("FT.INFO idx").result())[b"num_docs"])


class FilteringShards(Shards):
    """Two shards whose engines both hold all documents."""

    def _run(self, plan, protocol):
        low, high = (Primary(self.engines[0], slots).begin(plan, protocol) for slots in (LOW, HIGH))
        answers = low.finish() + high.finish()
        try:
            return next((answer for answer in answers if answer[:1] == b"-"), None) or plan.merge(answers)
        except RetryWithPlan as retry:
            return self._run(retry.plan, protocol)


@pytest.fixture
def primary(engines):
    """Return a primary whose foreign documents precede its own, in the index and by distance."""
    engines[0].must("FT.CREATE idx SCHEMA v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2")
    fill = "for n = 1, ARGV[2] do redis.call('HSET', ARGV[1] .. n, 'v', struct.pack('f', ARGV[3] + n)) end"
    engines[0].must("EVAL", fill, 0, "{a}", FOREIGN, 0)
    engines[0].must("EVAL", fill, 0, "{b}", SERVED, FOREIGN)
    return Primary(engines[0], LOW)


@pytest.mark.parametrize("seed", seeds(2, 10))
def test_results_equal_those_of_one_engine(engines, seed):
    single, shards, rng = engines[0], FilteringShards(engines[:1] * 2), Random(seed)
    for command in commands_to_fill(rng, 60, as_json=seed % 2):
        single.must(*command)
    for _ in range(40):
        check_search(rng, shards.call, single.call, 60)
        check_aggregate(rng, shards.call, single.call)
    for options in ("INKEYS 3 doc:1 doc:2 doc:3", "DIALECT 4", "DESC LIMIT 3 4 WITHOUTCOUNT"):
        command = f"FT.SEARCH idx * NOCONTENT SORTBY rank {options}"
        assert shards.call(command) == single.call(command)
    for protocol in (2, 3):
        assert int(replies.as_map(shards.call("FT.INFO idx", protocol=protocol))[b"num_docs"]) == 60
    assert_error(shards.call("FT.SEARCH idx @rank:[1"), "Syntax error")


def test_page_is_complete_although_its_positions_change_after_every_round(primary):
    primary.search("*")
    foreign = iter(range(1, FOREIGN))
    while primary.transactions:
        primary.engine.must("DEL", *(f"{{a}}{next(foreign)}" for _ in range(slot_filter.SPARE_ROWS + 3)))
        primary.step()
    assert primary.result() == [SERVED, *(b"{b}%d" % n for n in range(1, 11))]


def test_search_finds_a_document_that_is_renamed_after_every_round(primary):
    primary.search(*KNN)
    name = b"{b}1"
    while primary.transactions:
        primary.engine.must("RENAME", name, name := name + b"x")
        primary.step()
    assert primary.result() == [2, name, b"{b}2"]


@pytest.mark.parametrize("command", [COUNT, "FT.AGGREGATE idx * LOAD 1 @v"])
def test_aggregation_includes_a_document_that_is_renamed_after_every_round(primary, command):
    wanted, name = primary.ask(command).result(), b"{b}1"
    primary.ask(command)
    while primary.transactions:
        primary.engine.must("RENAME", name, name := name + b"x")
        primary.step()
    assert primary.result() == wanted


def test_unsorted_aggregation_has_the_total_that_it_has_after_the_move(primary):
    filtered = primary.ask(command := "FT.AGGREGATE idx * LOAD 1 @__key LIMIT 0 5").result()
    primary.engine.must("DEL", *primary.engine.must("KEYS {a}*"))
    primary.has_foreign_keys = lambda: False
    assert filtered == primary.ask(command).result()


def test_expired_document_behind_the_foreign_ones_is_left_out(primary):
    primary.engine.must("DEBUG SET-ACTIVE-EXPIRE 0")
    primary.engine.must("PEXPIRE {b}1 1")
    primary.engine.must("DEBUG SLEEP 0.003")
    assert primary.search(*KNN).result() == [2, b"{b}2", b"{b}3"]


def test_query_is_repeated_if_foreign_keys_overtake_it(primary):
    primary.has_foreign_keys = lambda: False
    primary.search("*")
    primary.has_foreign_keys = lambda: True
    assert primary.result()[0] == SERVED


def test_filtered_queries_run_one_at_a_time(primary):
    primary.search("*").search("*", number=2)
    assert len(primary.transactions) == 1
    assert primary.search("*", number=2).sent.pop().reason == FILTER_DELAY
    assert primary.finish() == primary.finish() != []


@pytest.mark.parametrize("command", [COUNT, "FT.SEARCH idx * WITHSCORES", "FT.AGGREGATE idx * LOAD 1 @v"])
def test_query_with_too_many_matches_is_postponed_and_lets_others_pass(primary, monkeypatch, command):
    monkeypatch.setattr(slot_filter, "KEYS_MAX", 100)
    assert primary.ask(command).search("absent", number=2).result() == [0]
    assert primary.ask(command).sent.pop().reason == FILTER_DELAY
    primary.is_move_stalled = lambda: True
    assert "does not answer" in primary.ask(command).sent.pop().reason
    assert primary.result_after_move() == primary.ask(command).result()


def test_query_may_have_more_arguments_than_a_script_can_pass(primary):
    keys = [f"{{{tag}}}{n}" for tag in "ab" for n in range(2, 4502)]
    assert primary.search("*", "INKEYS", len(keys), *keys).result()[0] == SERVED - 1
    assert primary.search("*", "PARAMS", len(keys), *keys, "DIALECT", 2).result()[0] == SERVED
    assert int(primary.ask(*COUNT.split(), "PARAMS", len(keys), *keys).result()[1][1]) == SERVED


def test_only_served_documents_count_toward_the_size_of_a_reply(primary):
    primary.memory.reply_bytes_max = 10_000
    assert len(primary.ask("FT.SEARCH idx * LIMIT 0 100").result()) == 1 + 2 * SERVED
    primary.engine.must("HSET", "{b}1", "text", bytes(10_000))
    assert_error(primary.ask("FT.SEARCH idx * LIMIT 0 100").result_after_move(), "too large")


def test_search_finds_a_key_with_a_null_byte(primary):
    primary.engine.must("HSET", b"{b}\0", "v", ORIGIN)
    assert primary.search(*KNN).result() == [2, b"{b}\0", b"{b}1"]
    nearest = rows_of(primary.ask("FT.AGGREGATE", "idx", *KNN[:7], "DIALECT", 2).result())
    assert (len(nearest), nearest[0]) == (2, {b"d": b"0"})
    assert primary.search("*").result()[0] == SERVED + 1


def fill_with_words(engine, key_format=b"%d"):
    """Create an index of texts, tags and numbers, and return two shards that both hold its documents."""
    engine.must("FT.CREATE idx SCHEMA text TEXT tag TAG SORTABLE n NUMERIC SORTABLE")
    texts = ["red apples", "apples red red", "red sweet apples", "pears", "red pears and apples"]
    for n in range(40):
        key = (key_format if n % 4 else b"%d") % n
        engine.must("HSET", key, "text", texts[n % 5], "tag", "xyz"[n % 3], "n", n)
    return FilteringShards([engine] * 2)


def assert_same_results(shards, *query):
    """Assert that a search and two aggregations for `query` have the results of the shards' engine."""
    for protocol in (2, 3):
        for name, options in (
            ("FT.SEARCH", "NOCONTENT SORTBY n LIMIT 2 30"),
            ("FT.AGGREGATE", "FILTER @n>3 SORTBY 2 @n DESC LIMIT 1 7"),
            ("FT.AGGREGATE", "GROUPBY 1 @tag REDUCE SUM 1 @n REDUCE COUNT 0 SORTBY 1 @tag"),
        ):
            command = (name, "idx", *query, *options.split())
            assert shards.call(*command, protocol=protocol) == shards.engines[0].call(
                *command, protocol=protocol
            )


def test_keys_with_null_bytes_are_included_once(engines):
    shards = fill_with_words(engines[0], b"key\0%d")
    for query in ("*", "red", "@n:[5 30]"):
        assert_same_results(shards, query)
    assert sum(Primary(engines[0], slots).document_count() for slots in (LOW, HIGH)) == 40


@pytest.mark.parametrize("options", ["SLOP 0", "SLOP 1 INORDER"])
def test_slop_and_inorder_lose_no_matches(engines, options):
    shards = fill_with_words(engines[0])
    for query in ("red", "red apples", "@tag:{x|y}", "@tag:{x} | -(red apples)"):
        assert_same_results(shards, query, *options.split(), "DIALECT", 2)


@pytest.mark.parametrize("query", ["red|apples", "red @tag:{x|y}"])
def test_filter_does_not_change_scores(engines, query):
    shards = fill_with_words(engines[0])
    for steps in ("SORTBY 1 @n", "GROUPBY 1 @n REDUCE SUM 1 @__score SORTBY 1 @n"):
        command = ("FT.AGGREGATE", "idx", query, "ADDSCORES", *steps.split())
        assert rows_of(shards.call(*command)) == rows_of(engines[0].call(*command))
    command = ("FT.SEARCH", "idx", query, "WITHSCORES", "SORTBY", "n", "LIMIT", 0, 3)
    assert shards.call(*command) == engines[0].call(*command)


def test_grouping_that_would_skip_too_many_matches_is_postponed(primary, monkeypatch):
    monkeypatch.setattr(slot_filter, "READS_MAX", FOREIGN)
    primary.engine.must("HSET", b"{b}\0", "v", ORIGIN)
    assert int(primary.ask(COUNT).result_after_move()[1][1]) == SERVED + 1


def test_expression_that_fails_only_for_a_foreign_document_is_no_error(primary):
    for n in range(1, SERVED + 1):
        primary.engine.must("HSET", f"{{b}}{n}", "n", n)
    command = "FT.AGGREGATE idx * LOAD 1 @n APPLY @n*2 AS twice"
    assert len(rows_of(primary.ask(command).result_after_move())) == SERVED


def test_foreign_matches_do_not_count_toward_the_result_limit_of_the_module(primary):
    ((name, limit),) = primary.engine.must("FT.CONFIG GET MAXSEARCHRESULTS")
    primary.engine.must("FT.CONFIG", "SET", name, 20)
    try:
        assert primary.search("*", "LIMIT", 0, 1).result() == [SERVED, b"{b}1"]
        assert primary.engine.must("FT.CONFIG", "GET", name) == [[name, b"20"]]
    finally:
        primary.engine.must("FT.CONFIG", "SET", name, limit)


def test_script_computes_the_same_slots_as_the_node(engines):
    rng = Random(0)
    keys = sorted({bytes(rng.choices(b"{}abcdef\0\xff", k=rng.randrange(1, 20))) for _ in range(300)})
    engines[0].must("FT.CREATE idx SCHEMA n NUMERIC")
    for key in keys:
        engines[0].must("HSET", key, "n", 1)
    slots = range(0, 16384, 3)
    primary = Primary(engines[0], tuple(zip(slots, slots, strict=True)))
    assert primary.search("*", "LIMIT", 0, 300).result()[1:] == keys_in(slots, keys)


def test_only_served_documents_are_deleted(primary):
    for is_last in (False, True):
        primary.queries.on_query("asker", ShardQuery(1, b"idx", (), deletes_with_stamp=b""))
        assert (replies.decode(*primary.finish()) == b"") == is_last
    assert (primary.engine.must("KEYS {b}*"), primary.engine.must("DBSIZE")) == ([], FOREIGN)
