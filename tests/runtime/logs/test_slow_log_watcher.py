"""The slow log keeps the clients of its entries, however many other commands are recorded."""

import hiredis

from azimuth.cluster.front.session.slow_log import ALL_NOTED_BYTES_MAX
from tests.runtime.logs.watched import Watched


def test_entry_keeps_its_client_through_a_flood_of_slow_batches_before_and_after_the_read():
    watched = Watched()
    watched.log(b"EVAL", b"slow", b"0")
    watched.record(b"report-job", b"EVAL", b"slow", b"0")
    watched.flood()
    assert len(watched.asked) == 1 and watched.clients.unread_bytes <= ALL_NOTED_BYTES_MAX
    watched.answer(hiredis.ReplyError("BUSY"))
    watched.run_timers()
    watched.answer()
    watched.flood()
    watched.answer()
    assert watched.names() == [b"report-job"]


def test_more_new_entries_than_the_first_read_returns_all_get_their_client():
    watched = Watched()
    for number in range(20):
        watched.log(b"HVALS", b"big")
        watched.record(b"%d" % number, b"HVALS", b"big")
    watched.run_timers()
    watched.answer()
    watched.flood()
    assert watched.names() == [b"%d" % number for number in reversed(range(20))]


def test_watcher_is_silent_without_slow_batches_and_after_the_last_read():
    watched = Watched()
    assert not (watched.asked or watched.timers)
    watched.record(b"app", b"GET", b"k")
    watched.run_timers()
    watched.answer()
    assert not (watched.asked or watched.timers)
