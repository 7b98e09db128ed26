"""Tests that a shard's queries leave out the documents of other slots, with real engines."""

from random import Random
from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import Err
from azimuth.cluster.front.search import replies, slot_filter
from azimuth.cluster.front.search.plan import RetryWithPlan
from azimuth.cluster.node.search.memory import TOO_LARGE
from azimuth.cluster.node.search.messages import FILTER_DELAY, ShardQuery
from azimuth.cluster.node.search.shard_queries import ShardQueries
from tests.search.engines import Shards, as_words
from tests.search.random_queries import assert_error, check_aggregate, check_search, commands_to_fill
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
        """Run all transactions, and return the last answer's replies."""
        while self.transactions:
            self.step()
        return [(answer := self.sent.pop()).reply, *answer.more_replies] if self.sent else []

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

    def list_matches(self):
        """Run the transactions up to the first one that lists matches."""
        self.step()
        self.step()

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


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(slot_filter, "KEYS_MAX", 10)
    monkeypatch.setattr(slot_filter, "SCAN_KEYS", 20)


@pytest.fixture
def no_extra_hits(monkeypatch):
    monkeypatch.setattr(slot_filter, "FETCHED_HITS_MAX", 0)


@pytest.mark.nightly
@pytest.mark.parametrize("limit", ["small_batches", "no_extra_hits"])
@pytest.mark.parametrize("seed", seeds(2, 4))
def test_results_beyond_a_limit_equal_those_of_one_engine(engines, request, limit, seed):
    request.getfixturevalue(limit)
    test_results_equal_those_of_one_engine(engines, seed)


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


def test_nearest_documents_are_found_if_the_listed_ones_are_deleted(primary, no_extra_hits):
    assert primary.search(*KNN).result() == [2, b"{b}1", b"{b}2"]
    primary.engine.must("DEL", *(f"{{a}}{n}" for n in range(5, FOREIGN + 1)))
    primary.search(*KNN).list_matches()
    primary.engine.must("DEL", *(f"{{b}}{n}" for n in range(2, 25)))
    assert primary.result() == [2, b"{b}1", b"{b}25"]


def test_search_finds_a_document_that_is_renamed_after_every_round(primary):
    primary.search(*KNN)
    name = b"{b}1"
    while primary.transactions:
        primary.engine.must("RENAME", name, name := name + b"x")
        primary.step()
    assert primary.result() == [2, name, b"{b}2"]


def test_document_that_is_renamed_during_an_aggregation_is_counted(primary):
    primary.ask(COUNT).list_matches()
    primary.engine.must("RENAME {b}1 {b}new")
    assert int(primary.result()[1][1]) == SERVED


def test_aggregation_ends_although_new_documents_keep_matching(primary):
    primary.ask(COUNT).step()
    for number in range(slot_filter.ROUNDS_MAX + 1):
        primary.step()
        primary.engine.must("HSET", f"{{b}}new{number}", "v", ORIGIN)
    assert not primary.transactions
    assert SERVED <= int(primary.result()[1][1]) <= SERVED + slot_filter.ROUNDS_MAX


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


def test_scans_run_one_at_a_time_and_let_other_queries_pass(primary, small_batches):
    primary.search("*").search("*", number=2).search("absent", number=3)
    while not primary.sent:
        primary.step()
    assert (primary.sent.pop().number, len(primary.transactions)) == (3, 1)
    assert len(primary.finish()) > 1
    assert primary.result()[0] == SERVED


def test_key_that_scan_repeats_is_counted_once(primary, small_batches):
    primary.ask(COUNT).list_matches()
    commands, protocol, on_reply = primary.transactions.pop()
    for cursor in (1, 0):
        page = ("EVAL", f"return {{'{cursor}', redis.call('KEYS', '{{b}}*')}}", 0)
        primary.transactions[:] = [([commands[0], page], protocol, on_reply)]
        primary.step()
        primary.step()
    assert int(primary.result()[1][1]) == SERVED


def test_query_may_have_more_arguments_than_a_script_can_pass(primary):
    keys = [f"{{{tag}}}{n}" for tag in "ab" for n in range(2, 4502)]
    assert primary.search("*", "INKEYS", len(keys), *keys).result()[0] == SERVED - 1
    assert primary.search("*", "PARAMS", len(keys), *keys, "DIALECT", 2).result()[0] == SERVED


def test_only_served_documents_count_toward_the_size_of_a_reply(primary, monkeypatch):
    monkeypatch.setattr(slot_filter, "SCAN_KEYS", 300)
    primary.memory.reply_bytes_max = 10_000
    assert len(primary.ask("FT.SEARCH idx * LIMIT 0 100").result()) == 1 + 2 * SERVED
    primary.engine.must("HSET", "{b}1", "text", bytes(10_000))
    assert_error(primary.ask("FT.SEARCH idx * LIMIT 0 100").result(), "too large")


def test_search_finds_a_key_with_a_null_byte(primary):
    primary.engine.must("HSET", b"{b}\0", "v", ORIGIN)
    assert primary.search(*KNN).result() == [2, b"{b}\0", b"{b}1"]
    assert primary.search("*").result()[0] == SERVED + 1


@pytest.mark.parametrize("keys_max", [100, 10_000])
def test_aggregation_of_a_key_with_a_null_byte_waits_for_the_end_of_the_move(primary, monkeypatch, keys_max):
    monkeypatch.setattr(slot_filter, "KEYS_MAX", keys_max)
    primary.engine.must("SET", b"{b}\0", "not a document")
    assert int(primary.ask(COUNT).result()[1][1]) == SERVED
    primary.engine.must("HSET", b"{b}1\0", "v", ORIGIN)
    assert primary.document_count() == SERVED + 1
    assert not primary.ask(COUNT).finish()
    assert "null byte" in primary.ask(COUNT).sent.pop().reason
    primary.engine.must("DEL", *primary.engine.must("KEYS {a}*"))
    primary.has_foreign_keys = lambda: False
    primary.queries.run_held()
    assert int(primary.result()[1][1]) == SERVED + 1


@pytest.mark.parametrize("keys_max", [1, 100])
def test_slop_with_alternative_tags_never_gives_an_incomplete_result(engines, monkeypatch, keys_max):
    engines[0].must("FT.CREATE idx SCHEMA t TAG")
    engines[0].must("HSET {a} t x")
    engines[0].must("HSET {b} t y")
    primary, command = Primary(engines[0], LOW), "FT.AGGREGATE idx @t:{x|y} SLOP 0 INORDER"
    assert primary.search("@t:{x|y}", "SLOP", 0, "INORDER").result() == [1, b"{b}"]
    monkeypatch.setattr(slot_filter, "KEYS_MAX", keys_max)
    assert not primary.ask(command).finish()
    assert "SLOP" in primary.ask(command).sent.pop().reason


def test_only_served_documents_are_deleted(primary):
    for is_last in (False, True):
        primary.queries.on_query("asker", ShardQuery(1, b"idx", (), deletes_with_stamp=b""))
        assert (replies.decode(*primary.finish()) == b"") == is_last
    assert (primary.engine.must("KEYS {b}*"), primary.engine.must("DBSIZE")) == ([], FOREIGN)
