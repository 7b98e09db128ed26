"""Tests that FT.DROPINDEX … DD drops an index only after all shards have deleted their documents."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.errors import ReplyError
from azimuth.cluster.front.protocol.resp import OK, encode_bulk
from azimuth.cluster.front.search.index_state import IndexState
from azimuth.cluster.node.search.fan_out import Gathered
from azimuth.cluster.node.search.service import Search

INDEX = IndexState(b"idx", b"1", (b"doc:",), False, 100)


class ScriptedSearch(Search):
    """A search service whose shards reply to each round of deletions with the next of `rounds`."""

    def __init__(self, rounds):
        self.rounds, self.changes = list(rounds), []
        self.definitions = SimpleNamespace(ask=self._change_definitions)

    def _change_definitions(self, words, on_done):
        self.changes.append(words)
        on_done(OK)

    def _ask(self, call, query, on_gathered, *, writes, on_error):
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
