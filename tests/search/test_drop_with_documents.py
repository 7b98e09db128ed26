"""Tests that FT.DROPINDEX … DD deletes vectors without their graph, and drops an index only after all shards
have deleted their documents."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.protocol.resp import OK, encode_bulk
from azimuth.cluster.search.fan_out import Gathered
from azimuth.cluster.search.queries.definition_store import (
    command_to_change,
    command_to_read,
    read_definitions,
)
from azimuth.cluster.search.queries.definitions import Change
from azimuth.cluster.search.queries.document_deletion import (
    DELETED_AT_ONCE,
    VECTORS_DELETED_AT_ONCE,
    command_to_delete_documents,
)
from azimuth.cluster.search.queries.index_state import IndexState
from azimuth.cluster.search.queries.replies import as_map
from azimuth.cluster.search.service import Search
from tests.search.engines import as_words, primary_and_replica
from tests.search.random_queries import assert_error
from tests.support.modules import needs_modules
from tests.support.waiting import wait_until

pytestmark = pytest.mark.process

INDEX = IndexState(b"idx", b"1", (b"doc:",), False, 100)
VECTORS = (
    "FT.CREATE i PREFIX 1 doc: SCHEMA v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 EF_RUNTIME 7"
)


class ScriptedSearch(Search):
    """A search service whose shards reply to each round of deletions with the next of `rounds`."""

    def __init__(self, rounds):
        self.rounds, self.changes = list(rounds), []
        self.definitions = SimpleNamespace(ask=self._change_definitions)

    def _change_definitions(self, words, on_done):
        self.changes.append(words)
        on_done(OK)

    def _ask(self, call, query, on_gathered, *, timeout_ms, writes, on_error):
        try:
            on_gathered(Gathered(INDEX, [encode_bulk(reply) for reply in self.rounds.pop(0)]))
        except ReplyError as error:
            on_error(error)


@pytest.mark.parametrize(
    ("rounds", "is_dropped"),
    [
        ([(b"a", b"b"), (b"", b"c"), (b"", b"")], True),
        ([(b"a", b"b"), (b"a", b"c"), (b"a", b"")], False),
    ],
)
def test_index_is_kept_if_a_shard_finds_the_same_documents_again(rounds, is_dropped):
    search, replies = ScriptedSearch(rounds), []
    search._drop_with_documents(SimpleNamespace(on_done=replies.append), Gathered(INDEX, []))
    (reply,) = replies
    assert not search.rounds
    assert search.changes == [(b"FT.DROPINDEX", b"idx")] * is_dropped
    assert reply == OK if is_dropped else reply.startswith(b"-INDOUBT") and b"without DD" in reply


def change(engine, command):
    engine.must(*command_to_change(Change(tuple(as_words([command])), b"new")))


def definitions(engine):
    return read_definitions(engine.must(*command_to_read()))


def write_documents(engine, count):
    write = "redis.call('HSET', 'doc:' .. n, 'n', n, 'v', struct.pack('f', n))"
    engine.must("EVAL", f"for n = 1, {count} do {write} end", 0)
    engine.must("HSET other n 1")
    wait_until(lambda: as_map(engine.must("FT.INFO i"))[b"indexing"] in (0, b"0"), "the index is filled")


def delete(engine, stamp=b"new"):
    return engine.call(*command_to_delete_documents(b"i", stamp, definitions(engine).indexes[b"i"]))


@needs_modules
def test_documents_are_deleted_in_batches_and_only_from_the_same_index(engines):
    engine = engines[0]
    change(engine, "FT.CREATE i PREFIX 1 doc: SCHEMA n NUMERIC")
    write_documents(engine, DELETED_AT_ONCE + 1)
    assert_error(delete(engine, b"old"), "was changed")
    assert delete(engine) != b""
    assert delete(engine) == b""
    assert engine.must("KEYS *") == [b"other"]


@needs_modules
def test_vectors_are_deleted_in_one_step_that_keeps_all_definitions():
    with primary_and_replica() as (primary, replica):
        for command in (
            VECTORS, "FT.ALTER i SCHEMA ADD n NUMERIC", "FT.SYNUPDATE i g cat kitten", "FT.ALIASADD mine i",
            "FT.CREATE j PREFIX 1 other SCHEMA n NUMERIC", "FT.ALIASADD theirs j",
        ):  # fmt: skip
            change(primary, command)
        write_documents(primary, 3 * VECTORS_DELETED_AT_ONCE)
        primary.must("HSET doc:not-indexed v too-long-for-a-vector")
        before = definitions(primary)
        assert delete(primary) == b""
        primary.must("WAIT 1 0")
        for engine in (primary, replica):
            assert sorted(engine.must("KEYS *")) == [b"doc:not-indexed", b"other"]
            assert definitions(engine) == before


@needs_modules
def test_vectors_of_an_imported_index_are_deleted_in_one_step(engines):
    engine = engines[0]
    engine.must(VECTORS)
    write_documents(engine, 3 * VECTORS_DELETED_AT_ONCE)
    before = definitions(engine)
    assert delete(engine, b"") == b""
    assert engine.must("KEYS *") == [b"other"] and definitions(engine) == before


@needs_modules
def test_vectors_beyond_the_limit_of_one_search_are_deleted_in_small_batches(engines):
    engine = engines[0]
    change(engine, VECTORS)
    write_documents(engine, 3 * VECTORS_DELETED_AT_ONCE)
    ((_, limit),) = engine.must("FT.CONFIG GET MAXSEARCHRESULTS")
    engine.must("FT.CONFIG SET MAXSEARCHRESULTS 250")
    try:
        assert delete(engine) != b""
        assert engine.must("DBSIZE") == 2 * VECTORS_DELETED_AT_ONCE + 1
        assert delete(engine) == b""
    finally:
        engine.must("FT.CONFIG", "SET", "MAXSEARCHRESULTS", limit)
    assert engine.must("KEYS *") == [b"other"]
