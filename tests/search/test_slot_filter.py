"""Tests that a shard's queries leave out the documents of other slots, with real engines."""

from random import Random

import pytest

from azimuth.cluster.front.search import replies, slot_filter
from azimuth.cluster.front.search.hits import plan_search
from azimuth.cluster.front.search.plan import RetryWithPlan
from azimuth.cluster.node.search.messages import ShardQuery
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


class Primary:
    """A host of `ShardQueries` that serves `slots`, and runs a transaction only when the test asks for it."""

    def __init__(self, engine, slots):
        self.engine, self.queries, self.transactions, self.sent = engine, ShardQueries(self), [], []
        self.is_serving = self.has_foreign_keys = lambda: True
        self.has_valkey_search = self.awaits_slots = self.is_paused_for_move = lambda: False
        self.own_slots, self.now_us = lambda: slots, lambda: 0
        self.transact = lambda *transaction: self.transactions.append(transaction)
        self.send = lambda to, message: self.sent.append(message)

    def step(self):
        commands, protocol, on_reply = self.transactions.pop(0)
        for words in [("MULTI",), *commands]:
            self.engine.raw(*words, protocol=protocol)
        on_reply(self.engine.raw("EXEC", protocol=protocol))

    def finish(self):
        """Run all transactions, and return the last answer's reply, or None."""
        while self.transactions:
            self.step()
        return self.sent.pop().reply if self.sent else None

    def begin(self, plan, protocol=2, number=1):
        self.queries.on_query("asker", ShardQuery(number, b"idx", plan.words, protocol, plan.expiry_check))
        return self

    def search(self, *args, number=1):
        words = as_words(["FT.SEARCH", "idx", *args, "NOCONTENT"])
        return self.begin(plan_search(words, 2, has_one_shard=True), number=number)


class FilteringShards(Shards):
    """Two shards whose engines both hold all documents."""

    def _run(self, plan, protocol):
        answers = [Primary(self.engines[0], slots).begin(plan, protocol).finish() for slots in (LOW, HIGH)]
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


def test_nearest_documents_are_found_if_the_listed_ones_are_deleted(primary):
    assert replies.decode(primary.search(*KNN).finish()) == [2, b"{b}1", b"{b}2"]
    primary.engine.must("DEL", *(f"{{a}}{n}" for n in range(5, FOREIGN + 1)))
    primary.search(*KNN).step()
    primary.engine.must("DEL", *(f"{{b}}{n}" for n in range(2, 25)))
    assert replies.decode(primary.finish()) == [2, b"{b}1", b"{b}25"]


def test_document_that_is_renamed_during_the_query_is_counted(primary):
    primary.search("*").step()
    primary.engine.must("RENAME {b}1 {b}new")
    assert replies.decode(primary.finish())[0] == SERVED


def test_query_ends_although_new_documents_keep_matching(primary):
    primary.search("*")
    for number in range(slot_filter.ROUNDS_MAX + 1):
        primary.step()
        primary.engine.must("HSET", f"{{b}}new{number}", "v", ORIGIN)
    assert SERVED <= replies.decode(primary.sent[0].reply)[0] <= SERVED + slot_filter.ROUNDS_MAX


def test_query_is_repeated_if_foreign_keys_overtake_it(primary):
    primary.has_foreign_keys = lambda: False
    primary.search("*")
    primary.has_foreign_keys = lambda: True
    assert replies.decode(primary.finish())[0] == SERVED


def test_filtered_queries_run_one_at_a_time(primary):
    primary.search("*").search("*", number=2)
    assert len(primary.transactions) == 1
    assert primary.finish() == primary.sent.pop().reply


@pytest.mark.parametrize(("matches_max", "why"), [(100, "at most 100"), (10_000, "null byte")])
def test_query_that_cannot_be_filtered_waits_for_the_end_of_the_move(primary, monkeypatch, matches_max, why):
    monkeypatch.setattr(slot_filter, "MATCHES_MAX", matches_max)
    primary.engine.must("HSET", b"{b}\0", "v", ORIGIN)
    assert primary.search("*").finish() is None
    assert why in primary.search("*").sent.pop().reason
    primary.engine.must("DEL", *primary.engine.must("KEYS {a}*"))
    primary.has_foreign_keys = lambda: False
    primary.queries.run_held()
    assert replies.decode(primary.finish())[0] == SERVED + 1


def test_only_served_documents_are_deleted(primary):
    for is_last in (False, True):
        primary.queries.on_query("asker", ShardQuery(1, b"idx", (), deletes_with_stamp=b""))
        assert (replies.decode(primary.finish()) == b"") == is_last
    assert (primary.engine.must("KEYS {b}*"), primary.engine.must("DBSIZE")) == ([], FOREIGN)
