"""Tests of the rules for valkey-search. The module is not available, so its replies are modelled on its
source, and the Lua runs in a real engine with those replies."""

import msgpack
import pytest

from azimuth.cluster.errors import ConfigError, Err
from azimuth.cluster.front.protocol.resp import OK, encode_array, encode_bulk
from azimuth.cluster.operations.modules import check_can_add_shard
from azimuth.cluster.search.messages import ShardQuery
from azimuth.cluster.search.queries import valkey_search
from azimuth.cluster.search.queries.definitions import prefixes_to_create
from azimuth.cluster.search.queries.hits import plan_search
from azimuth.cluster.search.queries.index_state import command_to_check, read_state
from azimuth.cluster.search.queries.rescan import COMMANDS_TO_RESCAN
from azimuth.cluster.search.shard_queries import ShardQueries
from tests.search.engines import as_words
from tests.support.stock_engine import stock_engine, valkey_binary

pytestmark = pytest.mark.process

HITS = encode_array([b":0\r\n"])
# Replaces the module's commands for a script. Any other FT command is unknown.
MODULE = b"""
local info = {
  {ok='index_name'}, {ok='i'},
  {ok='index_definition'}, {{ok='key_type'}, {ok='HASH'}, {ok='prefixes'}, {{ok='doc:'}}},
  {ok='backfill_in_progress'}, '%d', {ok='backfill_complete_percent'}, '0.5',
  {ok='mutation_queue_size'}, '%d',
}
local answers = {['FT.INFO'] = info, ['FT._LIST'] = {'i'}, INFO = 'cmdstat_ft.create cmdstat_hpersist'}
local engine = redis
local redis = {
  call = function(name, ...) return answers[name] or engine.call(name, ...) end,
  pcall = function(name, ...) return answers[name] or engine.pcall(name, ...) end,
}
"""


@pytest.fixture(scope="module")
def run_script():
    with stock_engine(valkey_binary()) as server, server.connect() as engine:
        yield lambda words, backfill=0, queued=0: engine.call(
            words[0], MODULE % (backfill, queued) + words[1], *words[2:]
        )


@pytest.mark.parametrize(
    ("backfill", "queued", "waits", "is_filling"),
    [(0, 0, True, False), (1, 0, False, True), (0, 3, True, True), (0, 3, False, False)],
)
def test_index_is_incomplete_during_a_backfill_and_with_replicated_writes_in_its_queue(
    run_script, backfill, queued, waits, is_filling
):
    state = read_state(run_script(command_to_check(b"i", (), waits_for_queue=waits), backfill, queued))
    assert state == (b"i", b"", (b"doc:",), is_filling, 50 if is_filling else 100)


def test_promotion_starts_no_rescan(run_script):
    assert run_script(COMMANDS_TO_RESCAN[1]) is None


class Primary:
    """A host of `ShardQueries` whose engine has valkey-search."""

    def __init__(self):
        self.queries = ShardQueries(self)
        self.configured, self.dropped, self.is_filling = OK, 0, False
        self.has_valkey_search = self.is_serving = lambda: True
        self.has_foreign_keys = self.awaits_slots = lambda: False
        self.own_slots = lambda: ((0, 16383),)
        self.read_refusal = lambda: ""

    def send(self, to, message):
        self.answer = message

    def transact(self, commands, protocol, on_reply):
        self.commands = commands
        state = encode_bulk(msgpack.packb([b"i", b"", [b""], self.is_filling, 100]))
        counters = [
            encode_bulk(b"search_result_record_dropped_count:%d\r\n" % n) for n in (7, 7 + self.dropped)
        ]
        on_reply(encode_array([self.configured, state, counters[0], HITS, counters[1]]))

    def search(self, command=b"ft.search"):
        self.queries.on_query("asker", ShardQuery(1, b"i", (command, b"i", b"@n:[0 1]")))
        return self.answer.reply

    def waited_for_queue(self):
        self.search()
        return self.commands[1] == command_to_check(b"i", (), waits_for_queue=True)


@pytest.mark.parametrize("command", [b"ft.search", b"FT.AGGREGATE"])
def test_query_runs_with_partial_results_switched_off(command):
    primary = Primary()
    assert primary.search(command) == HITS and read_state(primary.answer.state).name == b"i"
    assert primary.commands[0][:4] == (b"CONFIG", b"SET", b"search.enable-partial-results", b"no")


def test_query_fails_if_partial_results_cannot_be_switched_off():
    primary = Primary()
    primary.configured = b"-ERR Unknown option\r\n"
    assert b"use valkey-search 1.2 or newer" in primary.search()


def test_query_fails_if_the_module_leaves_out_a_document():
    primary = Primary()
    primary.dropped = 1
    assert primary.search().startswith(b"-ERR A document of the result exceeds")


def test_each_new_primary_waits_until_its_queue_has_been_empty():
    primary = Primary()
    primary.is_filling = True
    assert primary.waited_for_queue() and primary.waited_for_queue()
    primary.is_filling = False
    assert primary.waited_for_queue() and not primary.waited_for_queue()
    primary.queries.forget(has_engine_failed=False)
    assert primary.waited_for_queue()


def test_options_about_shards_are_accepted_unless_they_allow_partial_results():
    words = as_words(["FT.SEARCH i q LOCALONLY allshards CONSISTENT"])
    assert plan_search(words, 2, has_one_shard=True).words == tuple(words)
    with pytest.raises(Err, match="SOMESHARDS is refused"):
        plan_search(as_words(["FT.SEARCH i q someshards"]), 2, has_one_shard=True)


def test_argument_of_punctuation_is_not_read_as_an_option():
    assert prefixes_to_create(as_words(["FT.CREATE i PUNCTUATION schema PREFIX 1 a: SCHEMA t TEXT"])) == [
        b"a:"
    ]


@pytest.mark.parametrize(
    ("words", "error"),
    [(["FT.DROPINDEX i dd"], "without DD"), (["FT.CREATE", "i", "PREFIX", 1, "a\r\n:1"], "line break")],
)
def test_change_that_the_module_cannot_execute_is_refused(words, error):
    with pytest.raises(Err, match=error):
        valkey_search.check_change(as_words(words))


def test_timeout_that_would_block_the_engine_is_refused():
    valkey_search.check_timeout(10_000)
    with pytest.raises(Err, match="at most 10000"):
        valkey_search.check_timeout(10_001)


@pytest.mark.parametrize("version", [10_000, 0x010200, 0x020000])
def test_shard_cannot_be_added(version):
    with pytest.raises(ConfigError, match="only with one shard"):
        check_can_add_shard({"search": version})


@pytest.mark.parametrize("needed", [{}, {"json": 10_002}, {"search": 21_005}, {"search": 80_800}])
def test_shard_can_be_added_with_other_modules(needed):
    check_can_add_shard(needed)
