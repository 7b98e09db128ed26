"""Tests that a restore does not report success if the indexes of valkey-search were left behind."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from redis.exceptions import ResponseError

from azimuth.cluster.backups.commands.restore.indexes import IndexRestore, SourceIndexes
from azimuth.cluster.backups.commands.restore.key_writer import RestoreFailed

pytestmark = pytest.mark.process

UNKNOWN = ResponseError("unknown command")


def finish(listed, dictionary):
    replies = {b"FT._LIST": listed, b"FT.DICTDUMP": dictionary}
    target = SimpleNamespace(module_files=["search.so"], ask_first_shard=lambda words: replies[words[0]])
    source = SourceIndexes(Path("unused"), ())
    source.add("dump.rdb", [SimpleNamespace(module_type="Vk-Search")])
    IndexRestore(target, source).finish()


def test_restore_fails_if_valkey_search_has_no_index_afterwards():
    with pytest.raises(RestoreFailed, match="cannot be copied together with keys"):
        finish([], UNKNOWN)


@pytest.mark.parametrize(("listed", "dictionary"), [([b"i"], UNKNOWN), ([], []), (UNKNOWN, UNKNOWN)])
def test_restore_succeeds_with_indexes_or_without_valkey_search(listed, dictionary):
    finish(listed, dictionary)
