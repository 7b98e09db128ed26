"""Tests that the consistency check finds differences between the index definitions of two real engines."""

import asyncio

import pytest

from azimuth.cluster.runtime.consistency.compare import Readings
from azimuth.cluster.runtime.consistency.engine_reads import comparable, is_allowed
from azimuth.cluster.runtime.consistency.index_definitions import DefinitionComparison, defining_part
from azimuth.cluster.search.queries.definition_store import command_to_change
from azimuth.cluster.search.queries.definitions import RESCAN_MARK, Change
from tests.search.engines import as_words
from tests.support.modules import needs_modules

pytestmark = pytest.mark.process

LONG_NAME = "n" * 100
DEFINITIONS = [
    "FT.CREATE i PREFIX 2 a: b: FILTER @size>1 LANGUAGE german SCORE 0.3 NOFREQS STOPWORDS 3 z x y SCHEMA "
    "size NUMERIC SORTABLE t TEXT WEIGHT 2.5 PHONETIC dm:en g TAG SEPARATOR ; INDEXMISSING s GEOSHAPE FLAT",
    "FT.ALTER i SCHEMA ADD v VECTOR HNSW 8 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 7",
    "FT.CREATE j ON JSON STOPWORDS 0 SCHEMA $.t[*] AS t TAG "
    "$.v AS v VECTOR FLAT 6 TYPE FLOAT64 DIM 2 DISTANCE_METRIC IP",
    "FT.SYNUPDATE i cats cat kitten tiger", "FT.SYNUPDATE i big tiger whale", "FT.ALIASADD current i",
    "FT.DICTADD words one two three", "FT.DICTADD empty one", "FT.DICTDEL empty one",
]  # fmt: skip


class Pair:
    """`Members` over two idle engines with the same definitions."""

    primary = "primary"

    def __init__(self, ours, theirs):
        self.ours, self.theirs = ours, theirs
        for engine in (ours, theirs):
            for command in DEFINITIONS:
                change(engine, command)

    async def read_all(self, database, commands):
        assert all(map(is_allowed, commands))
        ours, theirs = ([engine.call(*words) for words in commands] for engine in (self.ours, self.theirs))
        return Readings(await comparable(commands, ours), {"replica": await comparable(commands, theirs)})

    def mismatches(self):
        found = asyncio.run(DefinitionComparison(self, has_dictionaries=True).compare_all())
        return {f"{mismatch.what} {mismatch.key.decode()}" for mismatch in found}


def change(engine, command):
    engine.must(*command_to_change(Change(tuple(as_words([command])), b"1")))


@needs_modules
def test_documents_a_rescan_and_loading_a_snapshot_cause_no_false_alarm(engines):
    pair = Pair(*engines[:2])
    pair.ours.must("HSET a:1 size 2 t words v abcd")
    pair.ours.must("FT.SYNUPDATE", "j", RESCAN_MARK, RESCAN_MARK)
    pair.theirs.must("DEBUG RELOAD")
    assert pair.mismatches() == set()


@needs_modules
@pytest.mark.parametrize("side", ["ours", "theirs"])
@pytest.mark.parametrize(
    ("command", "differing"),
    [
        ("FT.DROPINDEX i", {"index i", "alias current"}),
        (f"FT.CREATE {LONG_NAME} SCHEMA t TEXT", {f"index {LONG_NAME}"}),
        ("FT.ALTER j SCHEMA ADD $.n AS n NUMERIC", {"index j"}),
        ("FT.SYNUPDATE i cats lion", {"index i"}),
        ("FT.ALIASUPDATE current j", {"alias current"}),
        ("FT.DICTDEL words two", {"dictionary words"}),
        ("FT.DICTADD azimuth:1:index:j s2", {"index j"}),
    ],
)
def test_change_on_one_member_is_found(engines, side, command, differing):
    pair = Pair(*engines[:2])
    getattr(pair, side).must(command)
    assert pair.mismatches() == differing


def test_statistics_of_valkey_search_are_not_compared():
    def info(size, dimensions):
        vector = [b"capacity", size, b"dimensions", dimensions, b"size", b"%d" % size]
        field = [
            b"identifier",
            b"size",
            b"attribute",
            b"size",
            b"user_indexed_memory",
            size,
            b"index",
            vector,
        ]
        return defining_part(b"FT.INFO", [b"index_name", b"i", b"attributes", [field], b"num_docs", size])

    assert info(1, 3) == info(2, 3) != info(2, 4)
