"""Only a client that stops reading is disconnected for its unsent replies."""

from azimuth.cluster.front.session.unread_replies import UNREAD_BYTES_MAX, SendProgress, UnreadReplies

SECOND = 1_000_000
HUGE = 4 * UNREAD_BYTES_MAX


def test_a_client_that_reads_may_have_any_amount_of_replies() -> None:
    unread = UnreadReplies(SendProgress(0, HUGE), 0)
    assert all(unread.update(SendProgress(second, HUGE * second), second * SECOND) for second in range(1, 60))


def test_a_client_may_pause_for_some_seconds_in_a_huge_reply() -> None:
    unread = UnreadReplies(SendProgress(0, HUGE), 0)
    assert unread.update(SendProgress(0, HUGE), 9 * SECOND)
    assert not unread.update(SendProgress(0, HUGE), 10 * SECOND)


def test_a_client_that_does_not_read_is_disconnected_early_while_replies_pile_up() -> None:
    unread = UnreadReplies(SendProgress(0, 1 << 20), 0)
    assert unread.update(SendProgress(0, UNREAD_BYTES_MAX), 60 * SECOND)
    assert not unread.update(SendProgress(0, UNREAD_BYTES_MAX + 1), 60 * SECOND)
