"""A paused feed passes on exactly the bytes up to its limit, and loses none."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from azimuth.cluster.runtime.valkey.feed_pause import HELD_BYTES_MAX, FeedPause

pytestmark = pytest.mark.process


@given(st.lists(st.binary(max_size=20)), st.lists(st.binary(max_size=20)), st.integers(0, 100))
def test_the_engine_gets_the_stream_up_to_the_limit_and_the_rest_at_the_end(before, after, limit):
    written = bytearray()
    pause = FeedPause(1000, written.extend)
    for data in before:
        pause.feed(data)
    assert written == b""
    pause.feed_up_to(1000 + limit)
    for data in after:
        pause.feed(data)
    stream = b"".join(before + after)
    assert written == stream[:limit]
    pause.end()
    assert written == stream


def test_a_pause_ends_by_itself_when_too_much_is_held():
    written = bytearray()
    pause = FeedPause(0, written.extend)
    pause.feed(bytes(HELD_BYTES_MAX + 1))
    assert not pause.is_active and len(written) == HELD_BYTES_MAX + 1


@pytest.mark.parametrize("limit", [0, 100, HELD_BYTES_MAX, 3 * HELD_BYTES_MAX])
def test_a_large_entry_reaches_the_engine_without_a_copy(limit):
    entry, written = bytes(2 * HELD_BYTES_MAX), []
    pause = FeedPause(0, written.append)
    pause.feed_up_to(limit)
    pause.feed(memoryview(entry))
    pause.end()
    assert sum(map(len, written)) == len(entry)
    assert all(memoryview(data).obj is entry for data in written)


def test_a_discarded_pause_writes_nothing():
    written = bytearray()
    pause = FeedPause(0, written.extend)
    pause.feed(b"of the old feed")
    pause.discard()
    pause.end()
    assert written == b""
