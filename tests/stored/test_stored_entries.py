"""Today's code reads the entries that each release has stored, and those that the next release will store."""

from types import SimpleNamespace

import pytest

from azimuth.cluster.front.settlement.protocol import Query
from azimuth.cluster.migration.logged_copy import read_logged
from azimuth.cluster.node.settlement.record_search import RecordCache, RecordSearch
from azimuth.cluster.node.stored_formats import decode_entry, validate_entry
from azimuth.cluster.shard.ledger import CONTINUED
from tests.stored import entries


@pytest.fixture(params=["next", *sorted(path.stem for path in entries.ENTRIES.glob("*.json"))])
def log(request):
    path = entries.ENTRIES / f"{request.param}.json"
    stored = entries.decode_entries(entries.encode_entries() if request.param == "next" else path.read_text())
    for entry in stored:
        validate_entry(entry)
    return SimpleNamespace(
        stored=stored,
        first_index=1,
        last_index=len(stored),
        term_at=lambda index: entries.TERM,
        entries=lambda low, high, bytes_max: stored[low - 1 : high],
    )


def test_replies_are_found_in_continued_entries(log):
    assert sum(CONTINUED in entry.payload for entry in log.stored) == len(entries.REPLIES) - 1
    search = RecordSearch(Query(entries.KEY, entries.TERM, 0, list(entries.REPLIES)), log, RecordCache(), b"")
    list(search.run())
    assert search.outcomes == list(entries.REPLIES.values()) and search.has_publisher


def test_new_copy_of_a_standby_is_read_from_the_log(log):
    [position] = decode_entry(log.stored[-1]).positions
    assert position == entries.POSITION
    parts = read_logged(log, entries.CHANNEL, position.logged_after, log.last_index, lambda size: None)
    assert list(filter(None, parts)) == [entries.BATCH, entries.END]
